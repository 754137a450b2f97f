// Long-polls the event stream, so that a view reloads promptly after a change and can otherwise poll slowly.

const WAIT_S = 30;
const RETRY_MS = 10_000;
const EVENTS_MAX = 1000;

export class EventStream {
  /** `filter` is a query for GET /v1/events, such as "job=1001". `onEvents()` is called when events arrive. */
  constructor(api, filter, onEvents) {
    this.api = api;
    this.filter = filter;
    this.onEvents = onEvents;
    this.connected = false; // while this is false, the caller must poll at its normal rate
    this.stopping = new AbortController();
    this.listen();
  }

  stop() {
    this.stopping.abort();
  }

  async listen() {
    const { signal } = this.stopping;
    let after = null;
    while (!signal.aborted) {
      try {
        await untilVisible(signal);
        const query = new URLSearchParams(this.filter);
        // The first request only fetches the current cursor.
        for (const [name, value] of Object.entries(after ? { after, wait_s: WAIT_S, limit: EVENTS_MAX } : { limit: 1 })) query.set(name, value);
        const response = await this.api.request('GET', `/v1/events?${query}`, { signal, timeoutMs: (WAIT_S + 20) * 1000 });
        const events = await response.json();
        const next = response.headers.get('x-next-after');
        if (!next) throw new Error('the response has no event cursor');
        this.connected = true;
        if (after && events.length) this.onEvents();
        after = next;
      } catch {
        this.connected = false;
        if (!signal.aborted) await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
      }
    }
  }
}

/** Wait until the page is visible. */
async function untilVisible(signal) {
  while (document.hidden && !signal.aborted) {
    await new Promise((resolve) => document.addEventListener('visibilitychange', resolve, { once: true, signal }));
  }
}
