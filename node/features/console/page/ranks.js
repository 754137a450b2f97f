// Identifies the members in an array of gangs. Users write ELEMENT/RANK, and the API combines both in one index.

export const RANK_STRIDE = 1e10;

/** 10000000003 -> "3/1". Rank 0 is omitted. */
export const taskLabel = (index) => (index < RANK_STRIDE ? String(index) : `${index % RANK_STRIDE}/${Math.floor(index / RANK_STRIDE)}`);
