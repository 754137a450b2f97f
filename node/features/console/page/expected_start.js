// A waiting job's expected start. Every page takes it from here, so that one job has one start.

import { h } from './dom.js';
import { duration } from './format.js';

const NOTABLE_AGE_S = 300;

const rounded = (seconds) => duration(seconds < 60 ? Math.ceil(seconds) : Math.round(seconds / 60) * 60);
const forecastAge = (ageS) => (ageS >= NOTABLE_AGE_S ? `calculated ${rounded(ageS)} ago` : '');

/** Fetch the queue leader's forecast for some jobs. Resolve to null if that fails, because pages are complete without it. */
export const loadForecast = (api, ids, signal) => api.get(`/v1/queue/starts?ids=${ids}`, { signal }).then((response) => response.data, () => null);

/**
 * Return a job's `{ text, details }`, or null if nothing is known.
 *
 * `byLimitsS` is the start that follows from the time limits, as on the timeline. The forecast estimates run times.
 */
export function expectedStart(forecast, id, byLimitsS) {
  const start = forecast?.jobs.find(({ job }) => job === id);
  if (!start) {
    if (forecast?.status === 'off' && typeof byLimitsS === 'number') return { text: `in about ${rounded(byLimitsS)}`, details: 'by time limits' };
    return forecast?.status === 'computing' ? { text: 'being calculated', details: '' } : null;
  }
  if (start.start_in_s === null) return { text: 'unknown', details: start.note };
  const range = `${rounded(start.earliest_in_s)} ${start.latest_in_s === null ? 'or later' : `to ${rounded(start.latest_in_s)}`}`;
  const likely = [`${range} by estimated run times`, forecastAge(forecast.age_s)].filter(Boolean).join(', ');
  const details = typeof byLimitsS === 'number' ? `${likely}; ${rounded(byLimitsS)} by time limits` : likely;
  return { text: `in about ${rounded(start.start_in_s)}`, details, note: start.note };
}

/** Draw the result of `expectedStart` in a table. */
export const startCell = (start) => start && h('span', { title: start.note }, start.text, start.details && [' ', h('small', { class: 'note' }, `(${start.details})`)]);
