// The request with which a job was submitted.

import { link } from '../url.js';
import { h } from '../dom.js';
import { bytes, cores, duration } from '../format.js';
import { button, command, definitions, time } from '../components.js';
import { gpuNeedText } from '../gpus.js';

const TEXT_MAX = 400;
const amounts = (counts) => Object.entries(counts).map(([name, count]) => `${name}: ${count}`).join(', ');
const FORMATTERS = {
  cpu_milli: cores, memory_bytes: bytes, time_limit_s: duration, begin_unix_s: time, command, extra: amounts, gpu: gpuNeedText, licences: amounts,
  memory_per_cpu_bytes: bytes,
  workflow: (_, id) => h('a', { href: link(`workflows/${id}`) }, 'Show the graph'),
};

/** `script` is the text of a batch script, or null until the user has requested it. */
export function definition(data, script) {
  const { elements_have_ids: _, ...asked } = { ...data.asked, ...(data.full_command && { command: data.full_command }) };
  if (asked.tasks === 1) delete asked.tasks; // It counts the tasks of one script, and would contradict an array's size.
  asked.constraints = data.own_constraints ?? asked.constraints;
  const fields = Object.entries(asked).filter(([, value]) => value && (typeof value !== 'object' || Object.keys(value).length));
  if (!fields.length) return null;
  const label = (name) => name.replace(/_(milli|bytes|unix_s|s)$/, '').replaceAll('_', ' ').replace('per cpu', 'per core').replace('cpu', 'CPU cores');
  const text = (name, value) => (Object.hasOwn(FORMATTERS, name) ? FORMATTERS[name](value, data.id) : Array.isArray(value) ? value.join(', ') : String(value));
  const folded = (name, value) => (String(value).length <= TEXT_MAX ? text(name, value)
    : h('details', {}, h('summary', {}, `${String(Array.isArray(value) ? value.join(' ') : value).slice(0, 80)} ...`), text(name, value)));
  return h('section', { 'aria-label': 'Definition', 'data-key': 'definition' }, h('h2', {}, 'Definition'),
    definitions(Object.fromEntries(fields.map(([name, value]) => [label(name), folded(name, value)]))),
    !asked.command?.length && script === null && button('script', 'Show script'),
    script !== null && h('pre', { class: 'card', tabindex: 0, role: 'region', 'aria-label': 'Script' }, script));
}
