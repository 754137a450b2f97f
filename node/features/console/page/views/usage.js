// The current usage of limits, and the usage report, grouped by day, account and user, or by job.

import { h } from '../dom.js';
import { bytes, duration, percent, plural } from '../format.js';
import { HEIGHT, axisMaximum, chart } from '../chart.js';
import { bar, choice, filterField, more, table, toHours } from '../components.js';
import { change, param } from '../url.js';

const SHOWN_STEP = 200;
const DAY_MS = 86_400_000;
const RANGES = { 1: 'today', 7: '7 days', 30: '30 days', 90: '90 days', 365: 'a year' };
const COUNTERS = ['attempts', 'succeeded', 'run_ms', 'core_ms', 'memory_mib_s', 'charged_ms', 'cpu_ms'];

export function usage(context) {
  let rows = [];
  let shares = { quotas: [] };
  let isTruncated = false;
  let loaded = false;
  let filter = param('filter');
  let by = param('by') === 'job' ? 'job' : 'day';
  let days = Object.hasOwn(RANGES, param('days')) ? param('days') : '30';
  let shown = SHOWN_STEP;

  const hours = (ms) => (ms / 3_600_000).toFixed(2);
  const gpuMs = (row) => row.extra_ms?.gpu ?? 0;
  const counters = (row, withGpus) => [
    row.attempts, row.succeeded, duration(row.run_ms / 1000), hours(row.core_ms), hours(row.cpu_ms), (row.memory_mib_s / 1024 / 3600).toFixed(2), hours(row.charged_ms),
    ...(withGpus ? [hours(gpuMs(row))] : []),
  ];
  const names = ['#attempts', '#succeeded', '#run time', '#core hours', '#CPU hours used', '#GiB hours', '#charged hours'];

  function dailyChart(found) {
    const byDay = new Map();
    for (const row of found) byDay.set(row.day, (byDay.get(row.day) ?? 0) + row.core_ms / 3_600_000);
    const dates = Array.from({ length: Number(days) }, (_, index) => new Date(Date.now() - (days - 1 - index) * DAY_MS).toISOString().slice(0, 10));
    const most = axisMaximum(Math.max(...byDay.values()));
    const title = 'Reserved core hours per day (UTC)';
    return h('div', { class: 'graphs' }, chart({ title, description: title, width: dates.length, most, format: (value) => value.toLocaleString('en'), ticks: [dates[0], dates.at(-1)] },
      dates.map((day, index) => byDay.has(day) && h('svg:rect', {
        class: 'filled', x: index + 0.1, width: 0.8, y: HEIGHT * (1 - byDay.get(day) / most), height: HEIGHT * byDay.get(day) / most,
      }, h('svg:title', {}, `${day}: ${byDay.get(day).toFixed(2)} core hours`)))));
  }

  function limits() {
    if (shares.error) return h('p', { class: 'note bad' }, `Cannot load the limits: ${shares.error}`);
    const share = ({ used, limit }) => (limit ? used / limit : 1);
    const found = shares.quotas.filter((each) => each.quota.toLowerCase().includes(filter.toLowerCase())).sort((a, b) => share(b) - share(a));
    if (!found.length) return h('p', { class: 'note' }, 'No jobs count against a limit.');
    return table(`${plural(found.length, 'limit')}, fullest first`, ['applies to', 'limit on', '#used', '#limit', 'share'], found.slice(0, shown).map((each) => {
      const format = each.dimension === 'memory' ? bytes : (value) => value.toLocaleString('en', { maximumFractionDigits: 2 });
      return { key: `${each.quota} ${each.dimension}`, cells: [
        each.quota.replace('/', ' '), each.dimension === 'cpu' ? 'CPU cores' : each.dimension, format(each.used), format(each.limit),
        h('span', { class: 'meter' }, bar(percent(share(each)), share(each), 0, null), percent(share(each))),
      ] };
    }));
  }

  function total(found) {
    const sum = (amount) => found.reduce((before, row) => before + amount(row), 0);
    return { ...Object.fromEntries(COUNTERS.map((name) => [name, sum((row) => row[name])])), extra_ms: { gpu: sum(gpuMs) } };
  }

  return {
    title: 'Usage',
    everyMs: 30_000,
    async load(signal) {
      const first = new Date(Date.now() - (Number(days) - 1) * DAY_MS).toISOString().slice(0, 10);
      const query = by === 'job' ? 'by=job' : `first=${first}`;
      ({ data: rows, isTruncated } = await context.api.list(`/v1/usage?${query}`, { signal }));
      shares = await context.api.get('/v1/shares', { signal }).then(({ data }) => data, (error) => ({ error: error.message }));
      loaded = true;
    },
    draw() {
      if (!loaded) return h('p', { class: 'note' }, 'Loading ...');
      const found = rows.filter((row) => `${row.day} ${row.account} ${row.user} ${row.job ?? ''} ${row.name}`.toLowerCase().includes(filter.toLowerCase()));
      const jobs = by === 'job';
      const withGpus = rows.some(gpuMs);
      const head = (row) => (jobs ? [row.job, row.name, row.account, row.user] : [row.day, row.account, row.user]);
      const lead = jobs ? ['#job', 'name', 'account', 'user'] : ['day', 'account', 'user'];
      const columns = [...lead, ...names, ...(withGpus ? ['#GPU hours'] : [])];
      const sums = { key: 'total', cells: [h('b', {}, 'total'), ...lead.slice(1).map(() => ''), ...counters(total(found), withGpus)] };
      const body = found.toReversed().slice(0, shown).map((row) => ({
        key: head(row).join('\n'), cells: [...head(row).slice(0, -1), toHours(row.user, { user: row.user }), ...counters(row, withGpus)],
      }));
      return [
        h('h1', {}, 'Usage'),
        h('section', { 'aria-label': 'Limits' }, h('h2', {}, 'Limits'), limits()),
        h('h2', {}, 'Recorded usage'),
        h('p', {}, toHours('Measured usage by hour', {})),
        isTruncated && h('p', { class: 'notice' }, 'Only the newest jobs are listed and filtered. Group by day to see totals.'),
        h('div', { class: 'controls' },
          choice('Group by', 'by', { day: 'day, account and user', job: 'job' }, by),
          !jobs && choice('Period', 'days', RANGES, days),
          filterField(filter, 'Filter')),
        !jobs && found.length > 0 && dailyChart(found),
        found.length > 0 ? table(plural(found.length, 'row'), columns, isTruncated ? body : [sums, ...body]) : h('p', { class: 'note' }, 'No usage recorded.'),
        more(Math.min(shown, found.length), found.length, 'row'),
      ];
    },
    acts: {
      by(field) { by = field.value; change({ by }); loaded = false; context.redraw(); context.reload(); },
      days(field) { days = field.value; change({ days }); context.reload(); },
      filter(field) { filter = field.value; change({ filter }); context.redraw(); },
      more() { shown += SHOWN_STEP; context.redraw(); },
    },
  };
}
