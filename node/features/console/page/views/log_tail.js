// Follows a task's output. The page reads all of it, and keeps its most recent lines, or those that match a search.

import { coloured, overwritten, plain } from '../ansi.js';
import { saveFile } from '../actions.js';
import { choice } from '../components.js';
import { h, render } from '../dom.js';
import { plural } from '../format.js';
import { Poll } from '../poll.js';
import { taskLabel } from '../ranks.js';

const KEPT_CHARACTERS = 256 * 1024;
const CHUNK_BYTES = 1024 * 1024;
const FOLLOW_MS = 1000;
const TYPING_MS = 300;
const SAVED_CHUNK_BYTES = 4 * 1024 * 1024;
const SAVED_CHUNKS_MAX = 128;

/** Return a placeholder line for each part of the output that is no longer available. */
function missing(gaps) {
  return JSON.parse(gaps ?? '[]').map((gap) => {
    const what = gap.end === null ? 'the rest' : `${(gap.end - gap.start).toLocaleString('en')} bytes`;
    return `\n[${what} of ${gap.stream} missing: ${gap.why}]\n`;
  }).join('');
}

const matching = (lines, word) => lines.filter((line) => plain(line).toLowerCase().includes(word.toLowerCase()));

export class LogTail {
  constructor(context, id) {
    this.context = context;
    this.id = id;
    this.task = null;
    this.stream = 'both';
    this.attempt = 0;
    this.follow = true;
    this.text = '';
    this.state = '';
    this.wanted = '';
    this.reading = null;
    this.kept = KEPT_CHARACTERS;
    this.firstAttempt = 0; // the attempt with which the text begins, or 0 until it is known
    this.isCut = false; // whether the text lacks its first lines
    this.isFiltered = false; // whether the text lacks lines that did not match the search
  }

  /** Return the event handlers for `elements`. `current()` returns the view's LogTail. */
  static acts(current) {
    return {
      stream: (field) => current().change({ stream: field.value }),
      follow: (field) => current().change({ follow: field.checked }),
      wanted: (field) => current().search(field.value),
      earlier: () => current().showEarlier(),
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
      h('div', { id: 'log-earlier', 'data-own': true }),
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
    const isOther = 'task' in what || 'attempt' in what || 'stream' in what;
    Object.assign(this, what, isOther && { kept: KEPT_CHARACTERS, firstAttempt: 0 });
    if (isOther || what.follow) this.read();
  }

  /** Show the lines that contain a text. If the page has discarded lines, it reads the output again. */
  search(wanted) {
    this.wanted = wanted;
    if (this.isCut || this.isFiltered) {
      this.stop();
      this.state = 'reading';
      this.typing = setTimeout(() => this.read(), TYPING_MS);
    }
    this.paint();
  }

  showEarlier() {
    this.kept *= 4;
    this.read();
  }

  stop() {
    clearTimeout(this.typing);
    this.reading?.stop();
  }

  /** Read the output from its beginning. */
  read() {
    this.stop();
    const decoder = new TextDecoder();
    let at = { offset: '0', attempt: this.attempt || this.firstAttempt };
    let isAtEnd = false;
    let hasReachedEnd = false;
    let hasGaps = false;
    Object.assign(this, { text: '', isCut: false, isFiltered: false });
    this.show('reading');
    this.reading = new Poll(async (signal) => {
      const { data, gaps, next, ended } = await this.chunk(at, CHUNK_BYTES, this.attempt, signal);
      if (signal.aborted) return;
      at = next;
      this.firstAttempt ||= Number(at.attempt);
      isAtEnd = !data.byteLength;
      hasReachedEnd ||= isAtEnd;
      hasGaps ||= gaps !== '';
      this.append(gaps + decoder.decode(data, { stream: true }));
      const isPaused = isAtEnd && !this.follow;
      if (ended || isPaused) this.stop();
      const state = ended ? (hasGaps ? 'incomplete' : 'complete') : isPaused ? 'paused' : hasReachedEnd ? 'following' : 'reading';
      if (!isAtEnd || gaps || state !== this.state) this.show(state);
    }, (error) => this.show(error.message), () => (isAtEnd ? FOLLOW_MS : 0));
    this.reading.now();
  }

  /** Add output to the text. If the text becomes too long, discard the lines that do not match, and then the oldest. */
  append(output) {
    let text = this.text + output;
    // Later output can still overwrite the last line, so its last carriage return remains.
    const settled = Math.max(0, text.lastIndexOf('\n'), text.lastIndexOf('\r'));
    text = overwritten(text.slice(0, settled)) + text.slice(settled);
    if (text.length > this.kept && this.wanted) {
      const lines = text.split('\n');
      const unfinished = lines.pop();
      text = [...matching(lines, this.wanted), unfinished].join('\n');
      this.isFiltered = true;
    }
    if (text.length > this.kept) {
      text = text.slice(-this.kept).replace(/^[^\n]*\n(?!$)/, '');
      this.isCut = true;
    }
    this.text = text;
  }

  /** Request the output at a position. With `alone`, it does not continue with later attempts. */
  async chunk({ offset, attempt }, limit, alone, signal) {
    const query = new URLSearchParams({ offset, attempt, task: this.task, stream: this.stream, limit, alone: alone ? 1 : 0 });
    const response = await this.context.api.request('GET', `/v1/jobs/${encodeURIComponent(this.id)}/logs?${query}`, { signal });
    const header = (name) => response.headers.get(name);
    const next = { offset: header('x-next-offset') ?? offset, attempt: header('x-attempt') ?? attempt };
    return { data: await response.arrayBuffer(), gaps: missing(header('x-gaps')), next, ended: header('x-ended') === '1' };
  }

  /** Download the selected attempt's output from the beginning, including the part that the page has discarded. */
  async save(name) {
    const chunks = [];
    let at = { offset: '0', attempt: this.attempt };
    let whole = false;
    try {
      while (!whole && chunks.length < SAVED_CHUNKS_MAX) {
        const { data, gaps, next, ended } = await this.chunk(at, SAVED_CHUNK_BYTES, true);
        at = next;
        whole = !data.byteLength || ended;
        chunks.push(new Blob([gaps, data]));
      }
    } catch (error) {
      this.context.showStatus(`The output could not be saved: ${error.message}`, true);
      return;
    }
    if (!whole) this.context.showStatus(`The file has only the first part of the output. Run \`fofoca logs ${this.id}\` for all of it.`, true);
    saveFile(name, new Blob(chunks));
  }

  show(state) {
    this.state = state;
    this.paint();
  }

  /** Render the output that has been read. The view calls this after each redraw. */
  paint() {
    const log = document.getElementById('log');
    if (!log) return;
    const atEnd = log.scrollHeight - log.scrollTop - log.clientHeight < 40;
    const lines = this.wanted ? matching(overwritten(this.text).split('\n'), this.wanted) : null;
    render(log, coloured(lines ? lines.join('\n') : this.text));
    render(document.getElementById('log-state'), this.state, lines && `; ${this.isCut ? 'the last ' : ''}${plural(lines.length, 'matching line')}`);
    render(document.getElementById('log-earlier'), this.isCut && h('p', {}, h('button', { 'data-act': 'earlier' }, `Show earlier ${lines ? 'matches' : 'output'}`)));
    if (atEnd) log.scrollTop = log.scrollHeight;
  }
}
