// Polls at a fixed interval, backs off exponentially after failures, and pauses while the page is hidden.

const MAX_INTERVAL_MS = 60_000;
export const MIN_INTERVAL_MS = 3000;

export class Poll {
  /**
   * `work(signal)` polls once. `failed(error, retryMs)` is called if it throws. `pace()` returns the interval in
   * milliseconds. `onVisible()` is called when the user returns to the page.
   */
  constructor(work, failed, pace, onVisible = () => this.now()) {
    this.work = work;
    this.failed = failed;
    this.pace = pace;
    this.failures = 0;
    this.again = false;
    this.stopping = new AbortController();
    document.addEventListener('visibilitychange', () => document.hidden || onVisible(), { signal: this.stopping.signal });
  }

  /** Poll immediately. If a poll is in progress, poll again when it finishes. */
  async now() {
    clearTimeout(this.timer);
    this.again = this.busy;
    if (this.busy || this.stopping.signal.aborted) return;
    this.busy = true;
    let waitMs;
    try {
      await this.work(this.stopping.signal);
      this.failures = 0;
      waitMs = this.pace();
    } catch (error) {
      if (this.stopping.signal.aborted) return;
      this.failures += 1;
      // Random jitter prevents many pages from retrying at the same time.
      waitMs = Math.min(MAX_INTERVAL_MS, MIN_INTERVAL_MS * 2 ** this.failures) * (0.75 + Math.random() / 2);
      this.failed(error, waitMs);
    } finally {
      this.busy = false;
    }
    // A call to now() during the request means that the parameters changed, so poll again without delay.
    if (!document.hidden) this.timer = setTimeout(() => this.now(), this.again ? 0 : waitMs);
  }

  stop() {
    clearTimeout(this.timer);
    this.stopping.abort();
  }
}
