// Shows the time of the last update in the page header, and warns when the node stops responding.

import { lastResponseMs } from './api.js';
import { duration, timestamp } from './format.js';

const LATE_MS = 7000;

export class Freshness {
  /** `element` displays the status. `onLate(text)` is called once when a response is overdue. */
  constructor(element, onLate) {
    this.element = element;
    this.onLate = onLate;
    this.begin();
    setInterval(() => this.show(), 1000);
  }

  /** Reset the status for a new view, which has no data yet. */
  begin() {
    Object.assign(this, { atMs: 0, requestedMs: 0, warned: false, storedAgeS: 0 });
    this.show();
  }

  onRequest() {
    this.requestedMs ||= Date.now();
  }

  onResponse() {
    Object.assign(this, { atMs: Date.now(), requestedMs: 0, warned: false });
    this.show();
  }

  /** Record that the node rejected the request. The node is responding, but the data is no newer. */
  onRefusal() {
    Object.assign(this, { requestedMs: 0, warned: false });
    this.show();
  }

  show() {
    // One load can consist of several requests, and each response shows that the node is alive.
    const silentMs = this.requestedMs ? Date.now() - Math.max(this.requestedMs, lastResponseMs) : 0;
    const late = silentMs > LATE_MS && !document.hidden;
    const at = this.atMs ? timestamp(this.atMs / 1000) : '';
    const stored = this.storedAgeS ? `, some nodes' data up to ${duration(this.storedAgeS)} older` : '';
    this.element.textContent = late ? `no response for ${duration(Math.floor(silentMs / 1000))}` : at && `as of ${at}${stored}`;
    this.element.className = late ? 'bad' : '';
    if (late && !this.warned) this.onLate(`The node is not responding.${at && ` The data was last updated at ${at}.`}`);
    this.warned ||= late;
  }
}
