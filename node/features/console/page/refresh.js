// Reloads one view, at an interval and on request.
//
// The console makes no long polls, because all tabs of a browser share six connections to a node.

import { MIN_INTERVAL_MS, Poll } from './poll.js';

export class Refresh {
  /** `fresh` is the page's Freshness. `loaded()` or `failed(error, retryMs)` is called after each load. */
  constructor(api, view, { fresh, loaded, failed }) {
    this.poll = new Poll(async (signal) => {
      const startMs = Date.now();
      fresh.onRequest();
      Object.assign(api, { renew: this.renew, ageS: 0 });
      this.renew = false;
      await view.load(signal);
      if (signal.aborted) return;
      // A view may skip its lists in some loads, which leaves their age unknown.
      if (api.renew || api.ageS) fresh.storedAgeS = api.ageS;
      api.absent.forget(api.renew ? startMs : undefined);
      loaded();
      fresh.onResponse();
    }, failed, () => view.everyMs ?? MIN_INTERVAL_MS, () => this.now());
    this.now();
  }

  /** Load the view immediately, with current data from every node. */
  now() {
    this.renew = true;
    this.poll.now();
  }

  stop() {
    this.poll.stop();
  }
}
