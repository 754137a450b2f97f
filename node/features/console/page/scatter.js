// Plots one column of a job's results against another.

import { h } from './dom.js';
import { HEIGHT, chart } from './chart.js';
import { counted, plural } from './format.js';
import { isBlank, numberOf } from './results.js';

const WIDTH = 300;
const CATEGORY_LABELS_MAX = 8;

/** Return three labels that differ, with as few digits as possible. */
function labels(numbers) {
  const rounded = (digits) => numbers.map((number) => String(Number(number.toPrecision(digits))));
  return rounded([3, 4, 6, 9].find((digits) => new Set(rounded(digits)).size === numbers.length) ?? 15);
}

/** Return an axis for the values: `share(value)` is a position from 0 to 1, and `ticks` are evenly spaced. */
function numericAxis(values, isLogarithmic, format) {
  const scaled = (value) => (isLogarithmic ? Math.log10(value) : Number(value));
  let [low, high] = [Infinity, -Infinity];
  for (const value of values) [low, high] = [Math.min(low, scaled(value)), Math.max(high, scaled(value))];
  if (low === high) [low, high] = [low - (Math.abs(low) || 1), high + (Math.abs(high) || 1)];
  const ticks = [low, low / 2 + high / 2, high].map((tick) => (isLogarithmic ? 10 ** tick : tick));
  return { share: (value) => (scaled(value) - low) / (high - low), ticks: format ? ticks.map(format) : labels(ticks) };
}

function textAxis(values) {
  const names = [...new Set(values)].sort();
  const positions = new Map(names.map((name, position) => [name, position]));
  const share = (value) => (positions.get(value) + 0.5) / names.length;
  if (names.length <= CATEGORY_LABELS_MAX) return { share, ticks: names, isCentered: true };
  return { share, ticks: [names[0], names[names.length >> 1], names.at(-1)] };
}

/** Draw a point for each of `count` rows that has both values. `logarithmic` has the names of such axes, as in "xy". */
export function scatter(x, y, count, logarithmic, formatY) {
  const [logX, logY] = [x.isNumber && logarithmic.includes('x'), logarithmic.includes('y')];
  const fits = (value, isLogarithmic) => Number.isFinite(numberOf(value)) && !(isLogarithmic && value <= 0);
  const rows = [...Array(count).keys()].filter((row) => (x.isNumber ? fits(x.values[row], logX) : !isBlank(x.values[row])) && fits(y.values[row], logY));
  const omitted = rows.length < count && `The plot omits ${plural(count - rows.length, 'task')} with a value that is missing or does not fit the scale.`;
  if (!rows.length) return h('p', { class: 'note' }, omitted);
  const [xs, ys] = [x, y].map(({ values }) => rows.map((row) => values[row]));
  const across = x.isNumber ? numericAxis(xs, logX) : textAxis(xs);
  const up = numericAxis(ys, logY, formatY);
  // Points that coincide are drawn once, which bounds the size of the path.
  const points = new Set(xs.map((value, at) => `M${Math.round(WIDTH * across.share(value))} ${Math.round(HEIGHT * (1 - up.share(ys[at])))}h0`));
  const title = `${y.label} by ${x.label}`;
  return h('div', { class: `scatter${across.isCentered ? ' centered' : ''}` }, chart({
    title, legend: omitted, width: WIDTH, ticks: across.ticks, levels: up.ticks.toReversed(),
    description: `${title}: ${counted(rows.length)} points from ${up.ticks[0]} to ${up.ticks.at(-1)}`,
  }, h('svg:path', { class: 'points', d: [...points].join('') })));
}
