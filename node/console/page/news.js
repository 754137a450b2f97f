// Long-polls the event stream, so that a view reloads promptly after a change and can otherwise poll slowly.

const WAIT_S = 30;
const RETRY_MS = 10_000;
const EVENTS_MAX = 1000;

export class News {
  /** `filter` is a query for GET /v1/events, such as "job=1001". `onEvents()` is called when events arrive. */
  constructor(api, filter, tell) {
    this.api = api;
    this.filter = filter;
    this.tell = tell;
    this.heard = false; // while this is false, the caller must poll at its normal rate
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
        await seen(signal);
        const query = new URLSearchParams(this.filter);
        // The first request only fetches the current cursor.
        for (const [name, value] of Object.entries(after ? { after, wait_s: WAIT_S, limit: EVENTS_MAX } : { limit: 1 })) query.set(name, value);
        const answer = await this.api.ask('GET', `/v1/events?${query}`, { signal, timeoutMs: (WAIT_S + 20) * 1000 });
        const events = await answer.json();
        const next = answer.headers.get('x-next-after');
        if (!next) throw new Error('no place in the stream');
        this.heard = true;
        if (after && events.length) this.tell();
        after = next;
      } catch {
        this.heard = false;
        if (!signal.aborted) await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
      }
    }
  }
}

/** Wait until the page is visible. */
async function seen(signal) {
  while (document.hidden && !signal.aborted) {
    await new Promise((resolve) => document.addEventListener('visibilitychange', resolve, { once: true, signal }));
  }
}
