// Shares the login between a browser's console tabs. A new tab needs no login, and logging out affects all tabs.

const WAIT_MS = 300;

export class Tabs {
  /** `token()` returns this tab's token, if any. `loggedOut()` is called when another tab logs out. */
  constructor(token, loggedOut) {
    // Only pages from the same origin receive messages on this channel.
    this.channel = new BroadcastChannel('fofoca');
    this.channel.addEventListener('message', ({ data }) => {
      if (data.ask && token()) this.channel.postMessage({ token: token() });
      if (data.loggedOut) loggedOut();
    });
  }

  /**
   * Request the token of another tab. Resolves to null if none responds promptly, so that the login form is not
   * delayed. A busy or throttled tab may respond after that, and its token is then passed to `late`.
   */
  borrow(late) {
    return new Promise((resolve) => {
      let deliver = resolve;
      const onMessage = ({ data }) => {
        if (!data.token) return;
        this.channel.removeEventListener('message', onMessage);
        deliver(data.token);
      };
      this.channel.addEventListener('message', onMessage);
      this.channel.postMessage({ ask: true });
      setTimeout(() => {
        deliver = late;
        resolve(null);
      }, WAIT_MS);
    });
  }

  broadcastLogout() {
    this.channel.postMessage({ loggedOut: true });
  }
}
