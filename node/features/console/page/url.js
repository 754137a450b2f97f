// Reads and builds the URL fragment. It holds the view, its filters and the sort order, so every view can be linked to.

/** Return the URL of a view: link('queue/ended', { state: 'failed' }) -> "#/queue/ended?state=failed" */
export function link(path, values = {}) {
  const query = new URLSearchParams(Object.entries(values).filter(([, value]) => value !== '' && value !== null && value !== undefined));
  return `#/${path}${query.size ? `?${query}` : ''}`;
}

/** Return the path segments and the query parameters of the current view. */
export function read() {
  const [path, query] = location.hash.replace(/^#\/?/, '').split(/\?(.*)/s);
  return { path: path.split('/').map(decoded), query: new URLSearchParams(query ?? '') };
}

/** Return a query parameter of the current view. */
export const param = (name, otherwise = '') => read().query.get(name) ?? otherwise;

/** Return the URL of the current view with changed parameters. An empty string removes a parameter. */
export function currentLink(changes) {
  const { path, query } = read();
  return link(path.map(encodeURIComponent).join('/'), { ...Object.fromEntries(query), ...changes });
}

/** Change parameters in place, so that typing in a filter does not add a history entry for each letter. */
export const change = (changes) => history.replaceState(null, '', currentLink(changes));

function decoded(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}
