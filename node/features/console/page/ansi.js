// Renders terminal output. ANSI codes for colour and bold are applied, and other escape codes are removed.

import { h } from './dom.js';

const CODES = /\x1b(?:\[([0-9;?]*)([@-~])|\][^\x07\x1b]*(?:\x07|\x1b\\)?|[@-Z\\^_])/g;
const ERASES = /\x1b\[[02]?K/;

/** Return a text without its escape codes. */
export const plain = (text) => text.replace(CODES, '');

/** Apply carriage returns as a terminal does: the text after one overwrites the start of its line. */
export function overwritten(text) {
  const overlay = (old, next) => (!next ? old : ERASES.test(next) ? next : next + plain(old).slice(plain(next).length));
  return text.includes('\r') ? text.split('\n').map((line) => line.split('\r').reduce(overlay)).join('\n') : text;
}

/** Return a list of plain strings and styled spans. */
export function coloured(text) {
  const clean = overwritten(text);
  if (!clean.includes('\x1b')) return [clean];
  const parts = [];
  let style = { colour: '', bold: false };
  let from = 0;
  const take = (to) => {
    const piece = clean.slice(from, to);
    const classes = [style.colour, style.bold && 'bold'].filter(Boolean).join(' ');
    if (piece) parts.push(classes ? h('span', { class: classes }, piece) : piece);
  };
  for (const code of clean.matchAll(CODES)) {
    take(code.index);
    from = code.index + code[0].length;
    if (code[2] === 'm') style = styled(style, code[1]);
  }
  take(clean.length);
  return parts;
}

function styled(before, codes) {
  const style = { ...before };
  for (const code of codes.split(';').map(Number)) {
    if (code === 0) Object.assign(style, { colour: '', bold: false });
    else if (code === 1) style.bold = true;
    else if (code === 22) style.bold = false;
    else if (code === 39) style.colour = '';
    else if (code === 38 || code === 48) break; // extended colours are not supported
    else if ((code >= 30 && code <= 37) || (code >= 90 && code <= 97)) style.colour = `colour-${code % 10}`;
  }
  return style;
}
