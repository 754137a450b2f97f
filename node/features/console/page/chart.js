// The frame that all charts share: a title, a legend and labelled axes.

import { h } from './dom.js';

export const HEIGHT = 100;

/** Round the top of an axis up, so that it and its half are short numbers. `base` is 1024 for bytes. */
export function axisMaximum(value, base = 1000) {
  const unit = base ** Math.max(0, Math.floor(Math.log(Math.max(1, value)) / Math.log(base)));
  const decade = unit * 10 ** Math.floor(Math.log10(Math.max(1, value / unit)));
  const steps = decade === 1 ? [2, 4, 6, 8, 10] : [1, 2, 3, 4, 6, 8, 10]; // half of a count must be a whole number
  return decade * steps.find((step) => step * decade >= value);
}

export const legendEntry = (colour, text) => h('span', {}, h('i', { class: `key ${colour}` }), text);

/**
 * Draw a chart. `shapes` use coordinates from 0 to `width`, and from HEIGHT (zero) up to 0 (`most`). `format` labels the
 * vertical axis. `ticks` are the evenly spaced labels of the horizontal axis. `levels` replaces `most` and `format` with
 * the labels of an axis that does not start at zero, from the top.
 */
export function chart({ title, legend, description, width, most, format, ticks, levels }, ...shapes) {
  levels ??= [most, most / 2, 0].map((value) => (value ? format(value) : '0'));
  return h('figure', { class: 'graph', 'data-key': title },
    h('figcaption', {}, h('b', {}, title), legend),
    h('div', { class: 'y-axis', 'aria-hidden': 'true' }, levels.map((text) => h('span', {}, text))),
    h('svg:svg', { viewBox: `0 0 ${width} ${HEIGHT}`, preserveAspectRatio: 'none', role: 'img', 'aria-label': description },
      h('svg:path', { class: 'grid', d: `M0 0H${width}M0 ${HEIGHT / 2}H${width}` }), shapes),
    h('div', { class: 'x-axis', 'aria-hidden': 'true' }, ticks.map((text) => h('span', {}, text))));
}
