// The measured usage of a node, user or site, hour by hour.

import { h } from '../dom.js';
import { bytes, counted, plural, timestamp } from '../format.js';
import { HEIGHT, axisMaximum, chart } from '../chart.js';
import { choice, table } from '../components.js';
import { change, param } from '../url.js';

const HOUR_S = 3600;
const PERIODS = { 24: '24 hours', 168: '7 days', 840: '35 days' };
const SUBJECTS = ['site', 'user', 'node'];

// The current hour is still short, so its mean is taken over the time that has passed.
const lengthS = (hour) => Math.min(HOUR_S, Math.max(1, Date.now() / 1000 - hour.unix_s));
const MEASURES = {
  'CPU seconds': { of: (hour) => hour.cpu_ms / 1000, format: (value) => value.toLocaleString('en', { maximumFractionDigits: 1 }) },
  'Mean memory of all containers': { of: (hour) => Math.round(hour.memory_kib_s * 1024 / lengthS(hour)), format: bytes, base: 1024 },
  'Peak memory of one container': { of: (hour) => hour.memory_peak_bytes, format: bytes, base: 1024 },
  Requests: { of: (hour) => hour.requests, format: counted },
  Received: { of: (hour) => hour.received_bytes, format: bytes, base: 1024 },
  Sent: { of: (hour) => hour.sent_bytes, format: bytes, base: 1024 },
  Kills: { of: (hour) => hour.kills, format: counted },
};

export function hours(context) {
  let rows = null;
  const period = () => (Object.hasOwn(PERIODS, param('hours')) ? param('hours') : '24');
  const subjects = () => SUBJECTS.filter((name) => param(name)).map((name) => [name, param(name)]);

  function graph([title, { of, format, base }]) {
    const count = Number(period());
    const first = Math.floor(Date.now() / 1000 / HOUR_S) - count + 1;
    const highest = Math.max(...rows.map(of));
    const most = axisMaximum(highest, base);
    const ticks = [`${PERIODS[period()]} ago`, 'now'];
    return highest > 0 && chart({ title, description: `${title}: at most ${format(highest)}`, width: count, most, format, ticks },
      rows.map((hour) => h('svg:rect', {
        class: 'filled', x: hour.unix_s / HOUR_S - first + 0.1, width: 0.8, y: HEIGHT * (1 - of(hour) / most), height: HEIGHT * of(hour) / most,
      }, h('svg:title', {}, `${timestamp(hour.unix_s)}: ${format(of(hour))}`))));
  }

  return {
    title: 'Hourly usage',
    everyMs: 60_000,
    async load(signal) {
      const query = new URLSearchParams([...subjects(), ['hours', period()]]);
      ({ data: rows } = await context.api.list(`/v1/usage/hours?${query}`, { signal }));
    },
    draw() {
      const heading = h('h1', {}, ['Hourly usage', ...subjects().map((subject) => subject.join(' '))].join(', '));
      if (!rows) return [heading, h('p', { class: 'note' }, 'Loading ...')];
      const cells = (hour) => [timestamp(hour.unix_s), ...Object.values(MEASURES).map(({ of, format }) => format(of(hour)))];
      return [
        heading,
        h('div', { class: 'controls' }, choice('Last', 'period', PERIODS, period())),
        rows.length === 0 ? h('p', { class: 'note' }, 'No usage recorded.') : [
          h('div', { class: 'graphs' }, Object.entries(MEASURES).map(graph)),
          table(plural(rows.length, 'hour'), ['hour', ...Object.keys(MEASURES).map((name) => `#${name}`)],
            rows.toReversed().map((hour) => ({ key: hour.unix_s, cells: cells(hour) }))),
        ],
      ];
    },
    acts: {
      period(field) { change({ hours: field.value }); context.reload(); },
    },
  };
}
