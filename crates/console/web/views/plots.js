// Plots over time, each with its last value as text.

import {h, show} from '../dom.js';

const HEIGHT = 130;
/** An older value is not named as the present one. */
const RECENT_S = 180;
const DAY_S = 24 * 3600;
/** Seen on light and on dark. */
const [FIRST, SECOND, AXIS] = ['#3b82d6', '#e0524a', '#85868c'];

/** A vertical line at a time in Unix seconds. @typedef {{at: number, isProblem: boolean}} Mark */

/** @param {{ctx: CanvasRenderingContext2D, bbox: {left: number, top: number, width: number, height: number}, valToPos: Function}} plot @param {Mark[]} marks */
function drawMarks(plot, marks) {
  const {ctx: canvas, bbox: box} = plot;
  canvas.save();
  canvas.lineWidth = 1.5 * devicePixelRatio;
  canvas.setLineDash([4 * devicePixelRatio, 3 * devicePixelRatio]);
  for (const {at, isProblem} of marks) {
    const x = plot.valToPos(at, 'x', true);
    if (x < box.left || x > box.left + box.width) continue;
    canvas.strokeStyle = isProblem ? SECOND : AXIS;
    canvas.stroke(new Path2D(`M${x} ${box.top}v${box.height}`));
  }
  canvas.restore();
}

/** Names the ticks of an axis by their time, or by their day if they are far apart. @param {number[]} times */
function labelTimes(times) {
  const apart = times[1] - times[0] || 60;
  /** @type {Intl.DateTimeFormatOptions} */
  const style = apart >= DAY_S ? {month: 'short', day: 'numeric'} : {timeStyle: apart >= 60 ? 'short' : 'medium'};
  return times.map(at => new Date(at * 1000).toLocaleString([], style));
}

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
 * @param {(at: number) => void} [choose] Gets the time of a click, in Unix seconds.
 * @param {() => Mark[]} [marks]
 */
export async function plots(parent, signal, kinds, choose, marks = () => []) {
  const [{default: Plot}] = await Promise.all([import('../vendor/uplot.js'), style('/vendor/uplot.css')]);
  const all = kinds.map(({title, format, second}) => {
    const [last, box] = [h('span', {}, '–'), h('div', {class: 'plot', 'aria-hidden': 'true'})];
    parent.append(h('figure', {class: 'card'}, h('figcaption', {}, `${title}: `, last), box));
    const axis = {stroke: AXIS, grid: {stroke: `${AXIS}33`}, ticks: {show: false}};
    const plot = new Plot({
      width: 0,
      height: HEIGHT,
      legend: {show: false},
      hooks: {draw: [drawn => drawMarks(drawn, marks())]},
      cursor: {show: Boolean(choose), y: false, drag: {x: false}, points: {show: false}},
      scales: {y: {range: (_plot, _least, most) => [0, most * 1.2 || 1]}},
      axes: [
        {...axis, size: 24, space: 75, values: (_plot, times) => labelTimes(times)},
        {...axis, size: 70, values: (_plot, values) => values.map(format)},
      ],
      series: [{}, {stroke: FIRST, fill: `${FIRST}22`, width: 2}, ...(second ? [{stroke: SECOND, width: 2}] : [])],
    }, undefined, box);
    if (choose) plot.over.onclick = event => plot.data[0]?.length && choose(plot.posToVal(event.offsetX, 'x'));
    const sizes = new ResizeObserver(() => plot.setSize({width: box.clientWidth, height: HEIGHT}));
    sizes.observe(box);
    signal.addEventListener('abort', () => (sizes.disconnect(), plot.destroy()));
    return (/** @type {number[]} */ times, /** @type {(number | null)[][]} */ lines) => {
      plot.setData([times, ...lines]);
      const [first, other] = lines.map(line => line.findLast((value, at) => value !== null && times[at] > times[times.length - 1] - RECENT_S)).map(value => (typeof value === 'number' ? format(value) : ''));
      show(last, first || '–', second && other && `, ${other} ${second}`);
    };
  });
  return (/** @type {number[]} */ times, /** @type {(number | null)[][][]} */ lines) => all.forEach((draw, at) => draw(times, lines[at]));
}
