// Reloads one view: at an interval, after events in a small cluster, and on request.

import { EventStream } from './event_stream.js';
import { MIN_INTERVAL_MS, Poll } from './poll.js';

const IDLE_INTERVAL_MS = 15_000; // the polling interval while the event stream is connected
const STREAM_NODES_MAX = 50; // the event stream polls every node, so larger clusters do not use it

export class Refresh {
  /** `fresh` is the page's Freshness. `loaded()` or `failed(error, retryMs)` is called after each load. */
  constructor(api, view, { fresh, loaded, failed }) {
    Object.assign(this, { api, view, eventStream: null });
    const pace = () => (this.eventStream?.connected && !view.live ? IDLE_INTERVAL_MS : view.everyMs ?? MIN_INTERVAL_MS);
    this.poll = new Poll(async (signal) => {
      fresh.onRequest();
      Object.assign(api, { renew: this.renew, ageS: 0 });
      this.renew = false;
      await view.load(signal);
      if (signal.aborted) return;
      // A view may skip its lists in some loads, which leaves their age unknown.
      if (api.renew || api.ageS) fresh.storedAgeS = api.ageS;
      loaded();
      fresh.onResponse();
    }, failed, pace, () => this.now());
    this.now();
  }

  /** Load the view immediately, with current data from every node. */
  now() {
    this.renew = true;
    this.poll.now();
  }

  soon() {
    this.poll.soon();
  }

  /** Start or stop the event stream, depending on the size of the cluster. */
  setNodeCount(count) {
    if (count > STREAM_NODES_MAX) {
      this.eventStream?.stop();
      this.eventStream = null;
    } else if (this.view.events !== undefined) {
      this.eventStream ??= new EventStream(this.api, this.view.events, () => this.soon());
    }
  }

  stop() {
    this.poll.stop();
    this.eventStream?.stop();
  }
}
