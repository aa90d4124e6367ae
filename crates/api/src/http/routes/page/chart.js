// The chart of checks per second: one bar for each step of the history, with the refused checks at the bottom.

const MARGIN = { top: 20, right: 6, bottom: 22 };
/** The history that is drawn, and the index of the bar under the pointer or chosen by keyboard. */
const chart = { history: null, selected: null, left: 0, barWidth: 1 };

function shape(tag, attributes, text = "") {
  const made = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  made.textContent = text;
  return made;
}

/** Round values from 0 to at least `most`, in at most four steps. */
function valueTicks(most) {
  const magnitude = 10 ** Math.floor(Math.log10(most / 4));
  const step = [1, 2, 5, 10].map((factor) => factor * magnitude).find((it) => 4 * it >= most);
  return Array.from({ length: Math.ceil(most / step) + 1 }, (_, at) => at * step);
}

/** Whole minutes from `start` to `end`, at most `count` of them. */
function timeTicks(start, end, count) {
  const step = 60000 * ([1, 2, 5, 10, 15].find((minutes) => minutes * 60000 * count >= end - start) ?? 30);
  const ticks = [];
  for (let time = Math.ceil(start / step) * step; time <= end; time += step) ticks.push(time);
  return ticks;
}

const clockText = (ms, timeStyle) => new Date(ms).toLocaleTimeString("en-GB", { timeStyle });

function drawChart() {
  const { clientWidth: width, clientHeight: height } = byId("chart");
  if (!chart.history || !width) return;
  const { admitted, refused, step_ms: stepMs, end_ms: end } = chart.history;
  const perSecond = (count) => (count * 1000) / stepMs;
  const ticks = valueTicks(Math.max(1, ...admitted.map((count, at) => perSecond(count + refused[at]))));
  const start = end - admitted.length * stepMs;
  chart.left = 12 + 7 * Math.max(...ticks.map((tick) => rate(tick).length));
  chart.barWidth = (width - chart.left - MARGIN.right) / admitted.length;
  const x = (index) => chart.left + index * chart.barWidth;
  const y = (value) => height - MARGIN.bottom - (value / ticks.at(-1)) * (height - MARGIN.top - MARGIN.bottom);
  const svg = shape("svg", { "aria-hidden": true });
  svg.append(shape("text", { x: 0, y: 10 }, "checks per second"));
  if (chart.selected !== null) {
    svg.append(shape("rect", { class: "selected", x: x(chart.selected) - 1, y: MARGIN.top, width: chart.barWidth + 1, height: y(0) - MARGIN.top }));
  }
  for (const tick of ticks) {
    svg.append(shape("line", { x1: chart.left, x2: width - MARGIN.right, y1: y(tick), y2: y(tick) }));
    svg.append(shape("text", { x: chart.left - 6, y: y(tick) + 4, "text-anchor": "end" }, rate(tick)));
  }
  for (const time of timeTicks(start, end, width / 80)) {
    const at = x((time - start) / stepMs);
    svg.append(shape("line", { x1: at, x2: at, y1: y(0), y2: y(0) + 5 }));
    svg.append(shape("text", { x: Math.min(at, width - 18), y: height - 4, "text-anchor": "middle" }, clockText(time, "short")));
  }
  admitted.forEach((_, index) => {
    let base = y(0);
    for (const [kind, count] of [["refused", refused[index]], ["admitted", admitted[index]]].filter((it) => it[1])) {
      // A single refusal stays visible beside any load.
      const size = Math.max(1, y(0) - y(perSecond(count)));
      base -= size;
      svg.append(shape("rect", { class: kind, x: x(index), y: base, width: Math.max(1, chart.barWidth - 1), height: size }));
    }
  });
  byId("chart").replaceChildren(svg);
  const at = chart.selected;
  setText(byId("readout"), at === null
    ? `Each bar covers ${duration(stepMs)}. Times are local.`
    : `${clockText(start + at * stepMs, "medium")}: ${rate(perSecond(admitted[at]))}/s admitted, ${rate(perSecond(refused[at]))}/s refused`);
}

function selectBar(index) {
  chart.selected = index === null ? null : Math.max(0, Math.min(chart.history.admitted.length - 1, index));
  drawChart();
}

byId("chart").onpointermove = (event) => {
  const offset = event.clientX - byId("chart").getBoundingClientRect().left - chart.left;
  selectBar(Math.floor(offset / chart.barWidth));
};
byId("chart").onpointerleave = () => selectBar(null);
byId("chart").onfocus = () => byId("readout").setAttribute("aria-live", "polite");
byId("chart").onblur = () => {
  byId("readout").removeAttribute("aria-live");
  selectBar(null);
};
byId("chart").onkeydown = (event) => {
  const move = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
  if (move) selectBar((chart.selected ?? Infinity) + move);
};
new ResizeObserver(drawChart).observe(byId("chart"));
