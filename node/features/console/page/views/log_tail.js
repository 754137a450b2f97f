// Follows a task's output by long polling. The page keeps the most recent part, and can download the whole output.

import { coloured } from '../ansi.js';
import { saveFile } from '../actions.js';
import { choice } from '../components.js';
import { h, render } from '../dom.js';
import { taskLabel } from '../ranks.js';

const BUFFER_CHARACTERS = 256 * 1024;
const CHUNK_BYTES = 256 * 1024;
const WAIT_S = 20;
const RETRY_MS = 3000;
const SAVED_CHUNK_BYTES = 4 * 1024 * 1024;
const SAVED_CHUNKS_MAX = 128;

/** Return a placeholder line for each part of the output that is no longer available. */
function missing(gaps) {
  return JSON.parse(gaps ?? '[]').map((gap) => {
    const what = gap.end === null ? 'the rest' : `${(gap.end - gap.start).toLocaleString('en')} bytes`;
    return `\n[${what} of ${gap.stream} missing: ${gap.why}]\n`;
  }).join('');
}

export class LogTail {
  constructor(context, id) {
    this.context = context;
    this.id = id;
    this.path = `/v1/jobs/${encodeURIComponent(id)}/logs`;
    this.task = null;
    this.stream = 'both';
    this.attempt = 0;
    this.follow = true;
    this.text = '';
    this.state = '';
    this.wanted = '';
    this.reading = null;
  }

  /** Return the event handlers for `elements`. `current()` returns the view's LogTail. */
  static acts(current) {
    return {
      stream: (field) => current().change({ stream: field.value }),
      follow: (field) => current().change({ follow: field.checked }),
      wanted(field) { current().wanted = field.value; current().paint(); },
      save: () => current().save(`job-${current().id}-task-${taskLabel(current().task).replace('/', '-')}.log`),
    };
  }

  /** Return the log and its controls, which begin with `controls`. */
  elements(...controls) {
    return [
      h('div', { class: 'controls' }, controls,
        choice('Stream', 'stream', { both: 'stdout and stderr', stdout: 'stdout', stderr: 'stderr' }, this.stream),
        h('label', {}, 'Search ', h('input', { type: 'search', value: this.wanted, 'data-act': 'wanted', 'data-on': 'input', autocomplete: 'off' })),
        h('label', {}, h('input', { type: 'checkbox', 'data-act': 'follow', 'data-on': 'change', checked: this.follow }), ' follow'),
        h('button', { 'data-act': 'save' }, 'Download'),
        h('span', { class: 'note', id: 'log-state', 'data-own': true })),
      h('pre', { id: 'log', tabindex: 0, 'data-own': true, role: 'region', 'aria-label': 'Output' }),
    ];
  }

  /** Start reading this task, unless a task is already shown. Attempt 0 selects the latest attempt with output. */
  start(task, attempt) {
    if (this.task !== null) return;
    Object.assign(this, { task, attempt });
    this.read();
  }

  change(what) {
    const restart = 'task' in what || 'attempt' in what || 'stream' in what || what.follow;
    Object.assign(this, what);
    if (restart) this.read();
  }

  stop() {
    this.reading?.abort();
  }

  async read() {
    this.stop();
    const reading = (this.reading = new AbortController());
    const decoder = new TextDecoder();
    let text = '';
    let at = { offset: '0', ...(this.attempt && { attempt: this.attempt }) };
    let ended = false;
    let hasGaps = false;
    this.show('', 'reading');
    while (!ended && !reading.signal.aborted) {
      try {
        const response = await this.chunk(at, reading.signal);
        const data = await response.arrayBuffer();
        at = { offset: response.headers.get('x-next-offset') ?? at.offset, attempt: response.headers.get('x-attempt') ?? at.attempt };
        ended = response.headers.get('x-ended') === '1';
        const gaps = missing(response.headers.get('x-gaps'));
        hasGaps ||= gaps !== '';
        text += gaps;
        text = (text + decoder.decode(data, { stream: true })).slice(-BUFFER_CHARACTERS);
        if (data.byteLength || ended) this.show(text, ended ? (hasGaps ? 'incomplete' : 'complete') : 'following');
        // All available output has been read, and following is off.
        if (!this.follow && !data.byteLength) break;
      } catch (error) {
        if (reading.signal.aborted) return;
        this.show(text, error.message);
        await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
      }
    }
    if (!ended && !reading.signal.aborted) this.show(text, 'paused');
  }

  chunk(at, signal, { limit = CHUNK_BYTES, waitS = this.follow ? WAIT_S : 0, alone = this.attempt } = {}) {
    const query = new URLSearchParams({ ...at, task: this.task, stream: this.stream, limit, wait_s: waitS, alone: alone ? 1 : 0 });
    return this.context.api.request('GET', `${this.path}?${query}`, { signal, timeoutMs: (WAIT_S + 20) * 1000 });
  }

  /** Download the selected attempt's output from the beginning, including the part that the page has discarded. */
  async save(name) {
    const chunks = [];
    let at = { offset: '0', ...(this.attempt && { attempt: this.attempt }) };
    try {
      for (let whole = false; !whole && chunks.length < SAVED_CHUNKS_MAX;) {
        const response = await this.chunk(at, undefined, { limit: SAVED_CHUNK_BYTES, waitS: 0, alone: true });
        const data = await response.arrayBuffer();
        at = { offset: response.headers.get('x-next-offset') ?? at.offset, attempt: response.headers.get('x-attempt') ?? at.attempt };
        whole = !data.byteLength || response.headers.get('x-ended') === '1';
        chunks.push(missing(response.headers.get('x-gaps')), data);
      }
    } catch (error) {
      this.context.showStatus(`The output could not be saved: ${error.message}`, true);
      return;
    }
    saveFile(name, new Blob(chunks));
  }

  show(text, state) {
    Object.assign(this, { text, state });
    this.paint();
  }

  /** Render the output that has been read. The view calls this after each redraw. */
  paint() {
    const log = document.getElementById('log');
    if (!log) return;
    const atEnd = log.scrollHeight - log.scrollTop - log.clientHeight < 40;
    const word = this.wanted.toLowerCase();
    const lines = word ? this.text.split('\n').filter((line) => line.toLowerCase().includes(word)) : null;
    render(log, coloured(lines ? lines.join('\n') : this.text));
    render(document.getElementById('log-state'), lines ? `${this.state}; ${lines.length.toLocaleString('en')} lines` : this.state);
    if (atEnd) log.scrollTop = log.scrollHeight;
  }
}
