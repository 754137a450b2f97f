// Draws the timeline: a lane for each node, in which a bar's height is its share of the node.

import { currentLink } from './url.js';
import { h } from './dom.js';
import { percent, plural, timestamp } from './format.js';
import { legendEntry } from './chart.js';
import { MARKS, condition, statusText, utilization } from './nodes.js';

const HUES = 7;
const TICKS_S = [60, 300, 900, 1800, 3600, 7200, 21_600, 43_200, 86_400, 172_800];
const LANE_HEIGHTS = [[1, 320], [8, 80], [20, 44], [60, 26], [Infinity, 14]]; // in pixels, by the number of lanes
const LABEL_HEIGHT = 12;
const LETTER_PERCENT = 0.62;
const WIDTH_MIN_PERCENT = 0.2;
const EPSILON = 1e-6;
const CLOCK = new Intl.DateTimeFormat([], { hour: '2-digit', minute: '2-digit' });
const DAY_AND_CLOCK = new Intl.DateTimeFormat([], { weekday: 'short', hour: '2-digit', minute: '2-digit' });

/**
 * Give each bar the lowest free parts of the lane, as a list of [bottom, top]. `bars` are in order of their start. A bar
 * is split if necessary, because gaps would make a full node look partly free.
 */
function stack(bars, toleranceS) {
  let taken = [];
  return bars.map((bar) => {
    taken = taken.filter((part) => part.untilS > bar.start_unix_s).sort((a, b) => a.bottom - b.bottom);
    const parts = [];
    let remaining = Math.max(bar.share, 2 * EPSILON);
    let level = 0;
    for (const next of [...taken, { bottom: Infinity }]) {
      const height = Math.min(remaining, next.bottom - level);
      if (height > EPSILON) {
        parts.push([level, level + height]);
        remaining -= height;
      }
      level = next.top;
    }
    // Merged bars have mean times, so a bar can overlap its successor slightly.
    const endS = bar.end_unix_s ?? Infinity;
    const untilS = endS - Math.min(toleranceS, (endS - bar.start_unix_s) / 4);
    taken.push(...parts.map(([bottom, top]) => ({ bottom, top, untilS })));
    return { bar, parts };
  });
}

/** Give a colour to the owners with the largest shares, or to the job names if there is only one owner. */
function palette(bars) {
  const field = new Set(bars.map((bar) => bar.owner)).size > 1 ? 'owner' : 'name';
  const shares = new Map();
  for (const bar of bars) shares.set(bar[field], (shares.get(bar[field]) ?? 0) + bar.share);
  const names = [...shares.keys()].filter(Boolean).sort((a, b) => shares.get(b) - shares.get(a)).slice(0, HUES).sort();
  return {
    classOf: (bar) => `hue-${names.indexOf(bar[field]) + 1}`,
    legend: [names.map((name, index) => legendEntry(`is-running hue-${index + 1}`, name)), shares.size > names.length && legendEntry('is-running hue-0', 'other or several')],
  };
}

/** Converts timestamps to positions, in percent of a lane's width. */
class Axis {
  constructor(timeline) {
    this.nowS = timeline.now_unix_s;
    this.windowS = timeline.window_s;
    const stepS = TICKS_S.find((seconds) => seconds >= this.windowS / 4);
    const offsetS = new Date().getTimezoneOffset() * 60;
    const firstS = Math.ceil((this.nowS - this.windowS - offsetS) / stepS) * stepS + offsetS;
    this.ticks = [];
    for (let tickS = firstS; tickS < this.nowS + this.windowS; tickS += stepS) this.ticks.push(tickS);
  }

  at(unixS) {
    return Math.min(100, Math.max(0, 50 + 50 * (unixS - this.nowS) / this.windowS));
  }

  text(unixS) {
    return (Math.abs(unixS - this.nowS) > 43_200 ? DAY_AND_CLOCK : CLOCK).format(unixS * 1000);
  }

  draw() {
    const hasSpace = (tickS) => [0, 50, 100].every((position) => Math.abs(this.at(tickS) - position) > 4.5);
    return h('div', { class: 'lane axis', 'aria-hidden': 'true' }, h('span'),
      h('svg:svg', { height: 24, width: '100%' },
        this.ticks.filter(hasSpace).map((tickS) => h('svg:text', { x: `${this.at(tickS)}%`, y: 16, class: 'tick' }, this.text(tickS))),
        [12, 88].map((position) => h('svg:text', { x: `${position}%`, y: 16, class: 'narrow' }, this.text(this.nowS + (position / 50 - 1) * this.windowS))),
        h('svg:text', { x: '50%', y: 16, class: 'bold' }, 'now')),
      h('small', {}, 'load'));
  }
}

const stateOf = (bar) => (bar.is_lost ? 'lost' : bar.state);

function describe(bar, axis) {
  const subject = [bar.job ? `Job ${bar.job}` : 'Several jobs', bar.name, bar.owner && `(${bar.owner})`].filter(Boolean).join(' ');
  const end = bar.end_unix_s === null ? 'without a time limit' : `to ${axis.text(bar.end_unix_s)}`;
  return `${subject}: ${plural(bar.tasks, 'task')} ${stateOf(bar)}, from ${axis.text(bar.start_unix_s)} ${end}, ${percent(bar.share)} of ${bar.node}`;
}

/** Return whether a bar would be too narrow to see. It is enlarged, and drawn above its neighbours. */
const isBrief = (bar, axis) => bar.end_unix_s < axis.nowS && axis.at(bar.end_unix_s ?? Infinity) - axis.at(bar.start_unix_s) < WIDTH_MIN_PERCENT;

function drawBar({ bar, parts }, { axis, colours, height }, pixelsPerShare) {
  const left = axis.at(bar.start_unix_s);
  const right = axis.at(bar.end_unix_s ?? Infinity);
  const shapes = parts.map(([bottom, top], index) => {
    const thickness = Math.max(index === 0 && isBrief(bar, axis) ? height / 6 : 1.5, (top - bottom) * pixelsPerShare);
    const y = Math.max(0, height - bottom * pixelsPerShare - thickness);
    const box = (from, to, kind) => h('svg:rect', {
      class: kind, x: `${from.toFixed(2)}%`, width: `${Math.max(WIDTH_MIN_PERCENT, to - from).toFixed(2)}%`, y: y.toFixed(1), height: thickness.toFixed(1), rx: 2,
      'stroke-width': thickness > 4 && to - from > 2 * WIDTH_MIN_PERCENT ? 0.7 : 0, // an outline would hide a small bar
    });
    const labelWidth = (bar.name.length + 1) * LETTER_PERCENT;
    const labelLeft = left < 50 && left + labelWidth > 50 ? 50 : left; // the line for the present must not cross it
    const hasLabel = index === 0 && thickness >= LABEL_HEIGHT && labelLeft + labelWidth < right;
    return [
      bar.state === 'running' ? [box(left, right, 'remaining'), box(Math.min(left, 50 - 2 * WIDTH_MIN_PERCENT), 50)] : box(left, right),
      hasLabel && h('svg:text', { x: `${labelLeft.toFixed(2)}%`, dx: 5, y: (y + thickness / 2 + 3.5).toFixed(1) }, bar.name),
    ];
  });
  const action = bar.job ? { 'data-act': 'openJob', 'data-job': bar.job } : { 'data-act': 'listJobs', 'data-node': bar.node };
  return h('svg:g', { class: `is-${stateOf(bar)} ${colours.classOf(bar)}`, ...action }, h('svg:title', {}, describe(bar, axis)), shapes);
}

function drawReservation({ name, start_unix_s: startS, end_unix_s: endS }, { axis, height }) {
  const width = axis.at(endS) - axis.at(startS);
  return width > 0 && h('svg:svg', { class: 'reserved', x: `${axis.at(startS)}%`, width: `${width}%`, height },
    h('svg:title', {}, `Reservation ${name}, from ${timestamp(startS)} to ${timestamp(endS)}`),
    h('svg:rect', { width: '100%', height }),
    h('svg:text', { x: 5, y: 11 }, `reserved: ${name}`));
}

function drawLane(name, node, bars, style) {
  const stacked = stack(bars, style.axis.windowS / 60);
  const layer = ({ bar }) => (bar.state === 'failed' || bar.is_lost ? 2 : Number(isBrief(bar, style.axis)));
  stacked.sort((a, b) => layer(a) - layer(b));
  const peak = Math.max(1, ...stacked.map(({ parts }) => parts.at(-1)[1]));
  const state = node && condition(node);
  const tasks = bars.reduce((sum, bar) => sum + bar.tasks, 0);
  return h('div', { class: `lane is-${state}`, 'data-key': name },
    h('a', { href: currentLink({ node: name, first: '' }), title: node && `${name}: ${statusText(node)}` }, [name, MARKS[state]].filter(Boolean).join(' ')),
    h('svg:svg', { height: style.height, width: '100%', role: 'img', 'aria-label': `${name}: ${plural(tasks, 'task')}` },
      node?.reservations?.map((reservation) => drawReservation(reservation, style)),
      stacked.map((placed) => drawBar(placed, style, style.height / peak)),
      h('svg:rect', { class: 'mark', x: '50%', width: 1.5, height: style.height })),
    h('small', {}, node && state !== 'lost' && percent(utilization(node, 'load'))));
}

/** Draw a response of GET /v1/timeline. `nodes` is the response of GET /v1/nodes. */
export function lanes(timeline, nodes) {
  const [, height] = LANE_HEIGHTS.find(([count]) => timeline.nodes.length <= count);
  const style = { axis: new Axis(timeline), colours: palette(timeline.bars), height };
  const nodesByName = new Map(nodes.map((node) => [node.name, node]));
  const barsByNode = new Map(timeline.nodes.map((name) => [name, []]));
  for (const bar of timeline.bars) barsByNode.get(bar.node).push(bar);
  const states = { 'is-succeeded': 'finished', 'is-failed': 'failed', 'is-lost': 'lost', 'is-running': 'running', remaining: 'until the time limit', 'is-planned': 'planned' };
  return h('section', { class: `timeline${height < 24 ? ' dense' : ''}`, 'aria-label': 'Timeline' },
    h('div', { class: 'legends' },
      h('p', { class: 'legend' }, style.colours.legend),
      h('p', { class: 'legend' }, Object.entries(states).map(([kind, text]) => legendEntry(`${kind} hue-0`, text)))),
    style.axis.draw(),
    timeline.nodes.map((name) => drawLane(name, nodesByName.get(name), barsByNode.get(name), style)));
}
