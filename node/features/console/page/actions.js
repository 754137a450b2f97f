// Actions that several views share: confirmed API requests, reruns, downloads and copying text.

import { confirm } from './dialog.js';
import { h } from './dom.js';
import { bytes, duration, sentence, withWarnings } from './format.js';
import { link } from './url.js';

const MIB = 1 << 20;

/**
 * Request confirmation, send the request, and show the result. Resolve to the response, or to null if nothing changed.
 *
 * `action` has the members that `confirm` takes, `path`, and optionally `method` and `body(values of the fields)`.
 * `path` can also be a function of those values. `accepts(values)` returns the codes of the risks that the dialog has shown.
 */
export async function perform(context, action) {
  const values = await confirm(action);
  if (!values) return null;
  try {
    const path = typeof action.path === 'function' ? action.path(values) : action.path;
    const response = await sendWithConsent(context, { ...action, path }, action.body?.(values), ['ask', ...action.accepts?.(values) ?? []]);
    if (!response) return null;
    context.showStatus(withWarnings(`${action.yes}: request accepted`, response));
    return response;
  } catch (error) {
    context.showStatus(error.status ? error.message : `${error.message}. Check whether the request took effect before you repeat it.`, true);
    return null;
  } finally {
    context.reload();
  }
}

/** Send an action's request, and ask again if the node reports a risk to data. Resolve to null if the user declines. */
async function sendWithConsent(context, action, body, consent) {
  try {
    return await context.api.send(action.method ?? 'POST', action.path, body, consent);
  } catch (error) {
    if (error.problem?.code !== 'confirmation-required') throw error;
    const { warnings, warning_codes: codes } = error.problem;
    const accepted = await confirm({ question: 'Continue despite the risk?', detail: warnings.map(sentence).join(' '), yes: action.yes });
    return accepted && sendWithConsent(context, action, body, [...consent, ...codes]);
  }
}

/** Return the API path of an object that belongs to a user, such as a service. */
export const ownedPath = (kind, { name, owner }, verb = '') =>
  `/v1/${kind}/${encodeURIComponent(name)}${verb && `/${verb}`}?owner=${encodeURIComponent(owner)}`;

function rerunFields({ name, asked }) {
  const field = (label, key, previous) => h('label', {}, label, h('input', { name: key, type: 'number', min: 1 }), h('small', { class: 'note' }, `Previously ${previous}`));
  const unit = (asked.directory && (asked.tasks > 1 || asked.nodes)) || asked.flexible?.per_task ? 'node' : 'task';
  return [
    h('div', { class: 'pair' },
      field(`Memory per ${unit} (MiB)`, 'memory', bytes(asked.memory_bytes ?? 0)),
      field('Time limit (minutes)', 'minutes', asked.time_limit_s ? duration(asked.time_limit_s) : 'none')),
    h('p', { class: 'note' }, 'An empty field changes nothing.', asked.workflow && ` New values apply only to the step ${name}.`),
  ];
}

/** Submit a finished job or its workflow again, and open the new job. `editable` offers to change its memory and time. */
export async function rerun(context, job, failed, { editable = false } = {}) {
  const inWorkflow = Boolean(job.asked?.workflow);
  const what = inWorkflow ? `${failed ? 'the failed steps of ' : ''}this workflow` : `${failed ? 'the failed tasks of ' : ''}job ${job.id}`;
  const response = await perform(context, {
    question: `Rerun ${what}?`, detail: failed ? 'Tasks that succeeded are not repeated.' : 'All tasks run again under new job IDs.',
    yes: 'Rerun', path: `/v1/jobs/${job.id}/rerun`, fields: editable && rerunFields(job),
    body: ({ memory, minutes }) => ({ failed, ...(memory && { memory_bytes: memory * MIB }), ...(minutes && { time_limit_s: minutes * 60 }) }),
  });
  if (!response) return;
  const ids = Object.values(response.jobs);
  context.go(link(`${inWorkflow ? 'workflows' : 'jobs'}/${ids[0]}`), withWarnings(`The rerun is job ${ids.join(', ')}`, response));
}

/** Let the browser save a Blob as a file. */
export function saveFile(name, content) {
  const file = document.createElement('a');
  file.href = URL.createObjectURL(content);
  file.download = name;
  file.click();
  setTimeout(() => URL.revokeObjectURL(file.href), 60_000);
}

/** Copy the `code` element beside a button. The Clipboard API is not used, because it is unavailable without TLS. */
export function copyCode(context, button) {
  getSelection().selectAllChildren(button.parentElement.querySelector('code'));
  context.showStatus(document.execCommand('copy') ? 'Copied the command.' : 'The command is selected. Press Ctrl+C to copy it.');
}
