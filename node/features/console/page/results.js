// Reads a job's results into columns, and sorts them. Values stay text, so that long numbers keep their digits.

const NUMBER = /^[-+]?((\d+(\.\d*)?|\.\d+)(e[-+]?\d+)?|Infinity)$/i;
const TOKEN = /"(?:[^"\\]|\\.)*"|[^\s,:{}"]+/g;

/** Parse a flat JSON object that can contain NaN and Infinity. */
const parsed = (result) => JSON.parse(result.replace(TOKEN, (token) => (token.startsWith('"') || token === 'null' ? token : `"${token}"`)));

export const isBlank = (value) => [undefined, null, '', 'NaN'].includes(value);

/** Return the number that a value represents, or NaN. */
export const numberOf = (value) => (NUMBER.test(value) ? Number(value) : NaN);

/** Fetch all rows of a job's results. */
export async function loadRows(api, id, thisRun, signal) {
  let rows = [];
  let newestRun = null;
  for (;;) {
    const { data } = await api.get(`/v1/jobs/${id}/results?first=${rows.length}&this_run=${Number(thisRun)}`, { signal });
    const isOutdated = rows.length > 0 && data.newest_run !== newestRun; // a rerun can add and remove rows
    rows = isOutdated ? [] : rows.concat(data.rows);
    newestRun = data.newest_run;
    if (!isOutdated && rows.length >= data.total) return rows;
  }
}

/** Return a column for each name in the objects: `{ key, label, isNumber, values }`, with a value for each object. */
function columnsOf(objects, prefix = '') {
  const byName = new Map();
  objects.forEach((object, row) => {
    for (const [name, value] of Object.entries(object)) {
      if (!byName.has(name)) byName.set(name, []);
      byName.get(name)[row] = value;
    }
  });
  return [...byName].map(([label, values]) => ({ key: prefix + label, label, values, isNumber: values.every((value) => isBlank(value) || NUMBER.test(value)) }));
}

/** Return the columns of the rows by kind. */
export function resultColumns(rows) {
  const own = (key, label, isNumber) => ({ key, label, isNumber, values: rows.map((row) => row[key]) });
  const columns = {
    index: own('index', 'task', true),
    parameters: columnsOf(rows.map((row) => row.parameters ?? {}), 'parameter.'),
    state: own('state', 'state', false),
    results: columnsOf(rows.map((row) => (row.result ? parsed(row.result) : {})), 'result.'),
    usage: [own('run_s', 'run time', true), own('memory_peak_bytes', 'peak memory', true)],
    errors: rows.some((row) => row.result_error) ? [own('result_error', 'invalid result', false)] : [],
  };
  const taken = new Set(['task', 'state', 'run time', 'peak memory']);
  for (const column of [...columns.parameters, ...columns.results]) {
    if (taken.has(column.label)) column.label = column.key;
    taken.add(column.label);
  }
  return columns;
}

/** Return the positions of `count` values in order: numbers, then text, then blanks, as in `fofoca job results`. */
export function sortedRows(values, count, isDescending) {
  const [numbers, texts, blanks] = [[], [], []];
  for (let row = 0; row < count; row += 1) {
    const number = numberOf(values[row]);
    if (isBlank(values[row])) blanks.push({ row });
    else if (Number.isNaN(number)) texts.push({ row, key: values[row] });
    else numbers.push({ row, key: number });
  }
  const compare = (a, b) => (isDescending ? -1 : 1) * (Number(a.key > b.key) - Number(a.key < b.key));
  return [...numbers.sort(compare), ...texts.sort(compare), ...blanks].map(({ row }) => row);
}
