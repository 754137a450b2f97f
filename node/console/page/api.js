// The client for the node's HTTP API. The token is sent only in a header, so it never appears in a URL, history or log.

const TIMEOUT_MS = 20_000;

/** An error response from the API. The status is 0 if no response arrived. */
export class ApiError extends Error {
  constructor(status, detail) {
    super(detail);
    this.status = status;
  }
}

export class Api {
  constructor(token) {
    this.token = token;
  }

  /** Return the response's JSON, and the names of the nodes whose data is missing from it. */
  async get(path, { signal } = {}) {
    const answer = await this.ask('GET', path, { signal });
    const missing = (answer.headers.get('x-fofoca-missing') ?? '').split(',').filter(Boolean);
    return { data: await answer.json(), missing };
  }

  /** Send a request that changes state, and return the response's JSON. */
  async order(method, path) {
    return (await this.ask(method, path)).json();
  }

  /** Send a request and return the response. Throws ApiError unless the request succeeds. */
  async ask(method, path, { signal, timeoutMs = TIMEOUT_MS } = {}) {
    const signals = [AbortSignal.timeout(timeoutMs), ...(signal ? [signal] : [])];
    const headers = this.token ? { authorization: `Bearer ${this.token}` } : {};
    let answer;
    try {
      answer = await fetch(path, {
        method, headers, signal: AbortSignal.any(signals), cache: 'no-store', credentials: 'omit', redirect: 'error',
      });
    } catch (error) {
      if (signal?.aborted) throw error;
      throw new ApiError(0, error.name === 'TimeoutError' ? 'the node did not answer in time' : 'the node is not reached');
    }
    if (!answer.ok) throw new ApiError(answer.status, await detailOf(answer));
    return answer;
  }
}

async function detailOf(answer) {
  try {
    return (await answer.json()).detail;
  } catch {
    return `the node answered with status ${answer.status}`;
  }
}
