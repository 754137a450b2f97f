// Shows the time of the last update in the page header, and warns when the node stops responding.

import { duration, moment } from './format.js';

const LATE_MS = 7000;

export class Freshness {
  /** `element` displays the status. `onLate(text)` is called once when a response is overdue. */
  constructor(element, late) {
    this.element = element;
    this.late = late;
    this.begin();
    setInterval(() => this.show(), 1000);
  }

  /** Reset the status for a new view, which has no data yet. */
  begin() {
    Object.assign(this, { atMs: 0, askedMs: 0, told: false });
    this.show();
  }

  asked() {
    this.askedMs ||= Date.now();
  }

  answered() {
    Object.assign(this, { atMs: Date.now(), askedMs: 0, told: false });
    this.show();
  }

  show() {
    const silentMs = this.askedMs ? Date.now() - this.askedMs : 0;
    const late = silentMs > LATE_MS && !document.hidden;
    const at = this.atMs ? moment(this.atMs / 1000) : '';
    this.element.textContent = late ? `no answer for ${duration(Math.floor(silentMs / 1000))}` : at && `as of ${at}`;
    this.element.className = late ? 'bad' : '';
    if (late && !this.told) this.late(`The node does not answer.${at && ` What is shown is of ${at}.`}`);
    this.told ||= late;
  }
}
