// The client for the node's HTTP API. The token is sent only in a header, so it never appears in a URL, history or log.

import { AbsentHosts } from './absent_hosts.js';

const TIMEOUT_MS = 20_000;

/** The time of the node's latest response to any request. */
export let lastResponseMs = 0;

/** An error response from the API. The status is 0 if no response arrived. `problem` is the response's JSON. */
export class ApiError extends Error {
  constructor(status, detail, problem = {}) {
    super(detail);
    this.status = status;
    this.problem = problem;
  }
}

export class Api {
  constructor(token) {
    this.token = token;
    this.absent = new AbsentHosts();
    this.renew = true; // whether `list` requests current data from every node
    this.ageS = 0; // the age of the oldest stored data that `list` has received since this was reset
  }

  /** Return the response's JSON, and record whose data is missing from it. */
  async get(path, { signal } = {}) {
    const response = await this.request('GET', path, { signal });
    this.absent.record(path, response.headers);
    const isTruncated = response.headers.has('x-fofoca-truncated');
    return { data: await response.json(), isTruncated, ageS: Number(response.headers.get('x-fofoca-age')) };
  }

  /** Get a list that merges the data of all nodes. In a large cluster, the node calls only some of them each time. */
  async list(path, options) {
    const response = await this.get(`${path}${path.includes('?') ? '&' : '?'}cache=${this.renew ? 'renew' : 'use'}`, options);
    this.ageS = Math.max(this.ageS, response.ageS);
    return response;
  }

  /** Send a request that changes state, and return the response's JSON. `consent` is for risky operations. */
  async send(method, path, body, consent) {
    return (await this.request(method, path, { body, consent })).json();
  }

  /** Send a request and return the response. Throws ApiError unless the request succeeds. */
  async request(method, path, { signal, body, consent, timeoutMs = TIMEOUT_MS } = {}) {
    // fetch() would reject such a header with the same error as for a network failure.
    if (/[^ -~]/.test(this.token ?? '')) throw new ApiError(401, 'The token contains an invalid character, such as a typographic quote. Copy only the token.');
    const signals = [AbortSignal.timeout(timeoutMs), ...(signal ? [signal] : [])];
    const headers = this.token ? { authorization: `Bearer ${this.token}` } : {};
    if (body) headers['content-type'] = 'application/json';
    if (consent) headers['x-fofoca-consent'] = consent.join(',');
    let response;
    try {
      response = await fetch(path, {
        method, headers, body: body && JSON.stringify(body), signal: AbortSignal.any(signals), cache: 'no-store', credentials: 'omit', redirect: 'error',
      });
    } catch (error) {
      if (signal?.aborted) throw error;
      throw new ApiError(0, error.name === 'TimeoutError' ? 'The request to the node timed out' : 'The node is unreachable');
    }
    lastResponseMs = Date.now();
    if (response.ok) return response;
    const problem = await problemOf(response);
    throw new ApiError(response.status, problem.detail, problem);
  }
}

async function problemOf(response) {
  try {
    return await response.json();
  } catch {
    return { detail: `The node responded with status ${response.status}` };
  }
}
