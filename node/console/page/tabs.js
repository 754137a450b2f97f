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

  /** Return another tab's token, or null if no tab has one. */
  borrow() {
    return new Promise((resolve) => {
      const done = (token) => {
        this.channel.removeEventListener('message', onMessage);
        resolve(token);
      };
      const onMessage = ({ data }) => data.token && done(data.token);
      this.channel.addEventListener('message', onMessage);
      this.channel.postMessage({ ask: true });
      setTimeout(() => done(null), WAIT_MS);
    });
  }

  broadcastLogout() {
    this.channel.postMessage({ loggedOut: true });
  }
}
