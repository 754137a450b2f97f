// Formats values for display: memory in binary units, CPU in cores, and times in the browser's time zone.

const UNITS = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'];

/** 1610612736 -> "1.5 GiB" */
export function bytes(count) {
  let unit = 0;
  while (count >= 1024 && unit < UNITS.length - 1) {
    count /= 1024;
    unit += 1;
  }
  return `${trimmed(count, count < 10 && unit > 0 ? 1 : 0)} ${UNITS[unit]}`;
}

/** 1500 -> "1.5" (cores). Values of 100 cores or more are rounded to an integer. */
export const cores = (milli) => (milli < 100_000 ? trimmed(milli / 1000, milli < 100 ? 3 : 2) : Math.round(milli / 1000).toLocaleString('en'));

/** 1.256 -> "1.26" */
export const decimal = (value) => trimmed(value, 2);

/** 0.256 -> "26 %" */
export const percent = (share) => `${Math.round(share * 100)} %`;

/** 4000 -> "1h 6m": the two largest units */
export function duration(seconds) {
  const whole = Math.max(0, Math.floor(seconds));
  const parts = [
    [Math.floor(whole / 86400), 'd'],
    [Math.floor(whole / 3600) % 24, 'h'],
    [Math.floor(whole / 60) % 60, 'm'],
    [whole % 60, 's'],
  ];
  const first = parts.findIndex(([count]) => count > 0);
  if (first < 0) return seconds > 0 ? `${trimmed(seconds, 2)}s` : '0s';
  return parts.slice(first, first + 2).filter(([count]) => count).map(([count, unit]) => count + unit).join(' ');
}

/** Format a Unix timestamp in seconds. The date is omitted if it is today. */
export function timestamp(unixS) {
  const at = new Date(unixS * 1000);
  const time = at.toLocaleTimeString([], { hour: '2-digit', minute: '2-digit', second: '2-digit' });
  return at.toDateString() === new Date().toDateString() ? time : `${at.toLocaleDateString()} ${time}`;
}

/** ['sh', '-c', 'echo a'] -> "sh -c 'echo a'": a command line that a POSIX shell splits into the same words */
export const shellQuoted = (words) => words.map((word, index) =>
  (/^[\w@%+=:,./-]+$/.test(word) && (index || !word.includes('=')) ? word : `'${word.replaceAll("'", "'\\''")}'`)).join(' ');

/** The labels of the codes in a job's `waits_for` field. Each completes the phrase "waiting for". */
export const WAIT_LABELS = {
  resources: 'resources', priority: 'higher-priority jobs', limit: 'a limit', hold: 'release', begin: 'the start time',
  dependency: 'a dependency', partition: 'a partition', reservation: 'a reservation', pause: 'a retry or update',
  throttle: 'the array throttle', turn: 'earlier tasks',
};

/** Return the label for a job's `waits_for` and `lacks`. */
export const waitLabel = (reason, lacks) => lacks?.replace(/\b[cg]pu\b/g, (name) => name.toUpperCase()) || (WAIT_LABELS[reason] ?? (reason || 'startup'));

export const counted = (value) => Math.round(value).toLocaleString('en');

export const plural = (count, one, many = `${one}s`) => `${count.toLocaleString('en')} ${count === 1 ? one : many}`;

function trimmed(value, digits) {
  return value.toFixed(digits).replace(/(\.\d*?)0+$/, '$1').replace(/\.$/, '');
}

export const sentence = (text) => (text.endsWith('.') ? text : `${text}.`);

/** Return a message, followed by the warnings of an API response. */
export const withWarnings = (message, { warnings = [] }) => [message, ...warnings].map(sentence).join(' Warning: ');
