// Offers the consoles of other nodes when the node that serves this page stops responding.

import { h } from './dom.js';

const OFFERED_MAX = 3;
const ADDRESS = /^([\w.-]+|\[[\da-f:]+\]):\d+$/i;
const LOOPBACK = /^(localhost|127\.[\d.]+|\[::1\])(:\d+)?$/;

export class OtherNodes {
  constructor(element) {
    this.element = element;
    this.nodes = [];
  }

  /** Store some healthy nodes other than `self`, the name of this page's node. */
  remember(nodes, self) {
    this.self = self;
    // A browser that reaches this node through a forwarded port, as in a lab, may not reach the nodes' own addresses.
    this.isForwarded = LOOPBACK.test(location.host) && !LOOPBACK.test(nodes.find((node) => node.name === self)?.address);
    this.nodes = nodes.filter((node) => node.name !== self && node.state === 'alive' && ADDRESS.test(node.address)).slice(0, OFFERED_MAX);
  }

  /** Show links to the current view on the other nodes. The token is not passed on, so the user logs in again. */
  offer() {
    if (!this.nodes.length || this.element.hasChildNodes()) return;
    this.element.append(`Node ${this.self} serves this page and does not respond. Log in on another node: `, ...this.nodes.map((node) => {
      if (this.isForwarded) return h('b', {}, node.name);
      const anchor = h('a', {}, `${node.name} (${node.address})`);
      anchor.href = `${location.protocol}//${node.address}${location.pathname}${location.hash}`;
      return anchor;
    }));
    if (this.isForwarded) this.element.append(h('span', {}, 'Forward its port too. In a lab, run ', h('code', {}, `fofoca lab console ${this.nodes[0].name}`), '.'));
  }

  hide() {
    this.element.replaceChildren();
  }
}
