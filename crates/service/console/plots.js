// The plots of the last five minutes. A value of null leaves a gap.

import { byId, setText } from './dom.js';

const [WIDTH, HEIGHT] = [300, 100]; // as in the viewBox

export const count = (value) => value.toLocaleString('en', { maximumSignificantDigits: 3 });

// The smallest of 1, 2, 5, 10, 20, ... that is at least `value`.
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * [1, 2, 5, 10].find((step) => step * power >= value);
}

function plot(id, values, unit) {
  const top = roundUp(Math.max(1, ...values));
  const step = WIDTH / Math.max(1, values.length - 1);
  const path = values.map((value, at) => {
    if (value === null) return '';
    const point = `${(at * step).toFixed(1)} ${(HEIGHT - value / top * HEIGHT).toFixed(1)}`;
    return (values[at - 1] ?? null) === null ? `M${point}h0` : `L${point}`;
  });
  byId(`${id}-line`).setAttribute('d', path.join(''));
  const last = values.at(-1) ?? null;
  setText(`${id}-now`, last === null ? 'no requests' : count(last) + unit);
  setText(`${id}-top`, count(top) + unit);
}

export function showPlots(traffic, unmeasured) {
  byId('plots').hidden = !traffic;
  setText('unmeasured', unmeasured ?? '');
  if (!traffic) return;
  plot('rate', traffic.map((point) => point.requests), '/s');
  plot('p99', traffic.map((point) => point.p99_ms), ' ms');
}
