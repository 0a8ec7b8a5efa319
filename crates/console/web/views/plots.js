// Plots over time, each with its last value as text.

import {h, show} from '../dom.js';

const HEIGHT = 130;
/** Seen on light and on dark. */
const [FIRST, SECOND, AXIS] = ['#3b82d6', '#e0524a', '#85868c'];

/** Loads a style sheet once. @param {string} href */
export function style(href) {
  if (document.querySelector(`link[href="${href}"]`)) return Promise.resolve();
  return new Promise(onload => document.head.append(h('link', {rel: 'stylesheet', href, onload, onerror: onload})));
}

/**
 * Returns a function that takes the times, and each plot's lines.
 * @param {HTMLElement} parent
 * @param {AbortSignal} signal
 * @param {{title: string, format: (value: number) => string, second?: string}[]} kinds
 */
export async function plots(parent, signal, kinds) {
  const [{default: Plot}] = await Promise.all([import('../vendor/uplot.js'), style('/vendor/uplot.css')]);
  const all = kinds.map(({title, format, second}) => {
    const [last, box] = [h('span', {}, '–'), h('div', {class: 'plot', 'aria-hidden': 'true'})];
    parent.append(h('figure', {class: 'card'}, h('figcaption', {}, `${title}: `, last), box));
    const axis = {stroke: AXIS, grid: {stroke: `${AXIS}33`}, ticks: {show: false}};
    const plot = new Plot({
      width: 0,
      height: HEIGHT,
      legend: {show: false},
      cursor: {show: false},
      scales: {y: {range: (_plot, _least, most) => [0, most * 1.2 || 1]}},
      axes: [
        {...axis, size: 24, space: 110, values: (_plot, times) => times.map(at => new Date(at * 1000).toLocaleTimeString())},
        {...axis, size: 70, values: (_plot, values) => values.map(format)},
      ],
      series: [{}, {stroke: FIRST, fill: `${FIRST}22`, width: 2}, ...(second ? [{stroke: SECOND, width: 2}] : [])],
    }, undefined, box);
    const sizes = new ResizeObserver(() => plot.setSize({width: box.clientWidth, height: HEIGHT}));
    sizes.observe(box);
    signal.addEventListener('abort', () => (sizes.disconnect(), plot.destroy()));
    return (/** @type {number[]} */ times, /** @type {number[][]} */ lines) => {
      plot.setData([times, ...lines]);
      const [first, other] = lines.map(line => format(line[line.length - 1]));
      show(last, first, second && `, ${other} ${second}`);
    };
  });
  return (/** @type {number[]} */ times, /** @type {number[][][]} */ lines) => all.forEach((draw, at) => draw(times, lines[at]));
}
