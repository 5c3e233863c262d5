// Tooltips for the pre-rendered charts, and zoomable timelines.
"use strict";
(() => {
  const tooltip = document.getElementById("tooltip");
  const TIME_UNITS = [[1e9, "s"], [1e6, "ms"], [1e3, "us"], [1, "ns"]];
  const LEFT = 70, RIGHT = 8, TOP = 22, PRINT_WIDTH = 720, HOVER_RADIUS = 30; // pixels

  function formatTime(nanoseconds, digits = 4, reference = nanoseconds) {
    const [factor, unit] = TIME_UNITS.find(([size]) => reference >= size) || TIME_UNITS[3];
    return `${+(nanoseconds / factor).toPrecision(digits)} ${unit}`;
  }

  function hideTooltip() {
    tooltip.style.display = "none";
    document.querySelector(".hovered")?.classList.remove("hovered");
  }

  // Show `describe(event)` as a tooltip. A tap only fires pointerdown, and its tooltip stays until the page scrolls.
  function addTooltip(node, describe) {
    function update(event) {
      hideTooltip();
      const text = describe(event);
      if (!text) return;
      tooltip.textContent = text;
      tooltip.style.display = "block";
      tooltip.style.left = "0"; // so that the edge of the screen does not wrap the text while it is measured
      const { width, height } = tooltip.getBoundingClientRect(), { clientX: x, clientY: y } = event;
      tooltip.style.left = Math.max(4, Math.min(x + 12, document.documentElement.clientWidth - width - 6)) + "px";
      tooltip.style.top = (y + 16 + height < innerHeight ? y + 16 : Math.max(4, y - height - 12)) + "px";
    }
    node.addEventListener("pointermove", update);
    node.addEventListener("pointerdown", update);
    node.addEventListener("pointerleave", (event) => { if (event.pointerType !== "touch") hideTooltip(); });
  }

  // Vega writes each mark's description into its aria-label. Use the bar under the pointer, or the nearest markers.
  function setUpChart(svg) {
    addTooltip(svg, (event) => {
      if (event.target.matches(".mark-rect > [aria-label]")) return event.target.getAttribute("aria-label");
      const nearby = [...svg.querySelectorAll(".mark-symbol.role-mark > [aria-label]")].map((marker) => {
        const { x, y, width, height } = marker.getBoundingClientRect();
        return { marker, distance: Math.hypot(x + width / 2 - event.clientX, y + height / 2 - event.clientY) };
      }).filter(({ distance }) => distance < HOVER_RADIUS).sort((a, b) => a.distance - b.distance);
      nearby[0]?.marker.classList.add("hovered");
      const nearest = nearby.filter(({ distance }) => distance < nearby[0].distance + 1).slice(0, 4);
      return nearest.map(({ marker }) => marker.getAttribute("aria-label")).join("\n\n");
    });
  }

  // `data` comes from timeline_view() in timeline.py. Times are in nanoseconds.
  function setUpTimeline(svg, data) {
    const decode = ([begin, length, kind, text]) => ({ begin, length, kind: data.kinds[kind], text: data.tooltips[text] });
    const rows = data.rows.map(({ name, label, bands }) => {
      const [main, inFlight, background, steps] = bands.map((band) => band.map(decode));
      return { name, label, main, inFlight, background, steps };
    });
    const [thick, thin, gap] = rows.length <= 16 ? [14, 6, 6] : rows.length <= 32 ? [10, 4, 6] : [7, 3, 3];
    const rowHeight = thick + thin * (data.kinds.includes("background") ? 2 : 1) + gap;
    const height = TOP + rowHeight * rows.length + 4;
    let start = 0, end = data.length, width = PRINT_WIDTH;
    const scale = () => (width - LEFT - RIGHT) / (end - start);
    const toX = (time) => +(LEFT + (time - start) * scale()).toFixed(1);
    const screenWidth = () => Math.max(300, Math.round(svg.getBoundingClientRect().width) || PRINT_WIDTH);

    function append(tag, attributes, text = "") {
      const node = document.createElementNS(svg.namespaceURI, tag);
      for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
      node.textContent = text;
      svg.append(node);
    }

    function drawAxis() {
      const minSpacing = (end - start) / Math.max(4, Math.floor(width / 110));
      const power = 10 ** Math.floor(Math.log10(minSpacing));
      const spacing = power * [1, 2, 5, 10].find((factor) => factor * power >= minSpacing * 0.999);
      for (let i = Math.ceil(start / spacing); i * spacing <= end; i++) {
        const x = toX(i * spacing);
        append("line", { x1: x, x2: x, y1: TOP - 4, y2: height, class: "grid" });
        if (x < width - 30) append("text", { x, y: 12, "text-anchor": "middle" }, formatTime(i * spacing, 5, end));
      }
    }

    // One path per kind keeps the DOM small.
    function drawBand(intervals, y, bandHeight) {
      const paths = {};
      for (const { begin, length, kind } of intervals) {
        const left = Math.max(begin, start), right = Math.min(begin + length, end);
        if (left >= right) continue;
        const pixels = Math.max((right - left) * scale(), 0.4).toFixed(1);
        paths[kind] = (paths[kind] || "") + `M${toX(left)} ${y}h${pixels}v${bandHeight}h-${pixels}z`;
      }
      for (const [kind, d] of Object.entries(paths)) append("path", { d, class: `kind-${kind}` });
    }

    function draw(newWidth = screenWidth()) {
      width = newWidth;
      svg.setAttribute("viewBox", `0 0 ${width} ${height}`);
      svg.replaceChildren();
      drawAxis();
      rows.forEach((row, i) => {
        const y = TOP + i * rowHeight;
        append("text", { x: LEFT - 6, y: y + thick - 1, "text-anchor": "end" }, row.label);
        drawBand(row.main, y, thick);
        drawBand(row.inFlight, y + thick, thin);
        drawBand(row.background, y + thick + thin, thin);
        const steps = row.steps.filter(({ kind, begin }) => kind === "step" && start <= begin && begin <= end);
        append("path", { d: steps.map(({ begin }) => `M${toX(begin)} ${y - 1}v${thick + 2}`).join(""), class: "step" });
      });
    }

    addTooltip(svg, (event) => {
      const box = svg.getBoundingClientRect(), ratio = width / box.width;
      const x = (event.clientX - box.left) * ratio - LEFT, y = (event.clientY - box.top) * ratio - TOP;
      const row = rows[Math.floor(y / rowHeight)], offset = y % rowHeight, time = start + x / scale();
      if (!row || x < 0) return "";
      const hits = (intervals, slack = 1.5 / scale()) => intervals
        .filter(({ begin, length }) => begin - slack <= time && time <= begin + length + slack)
        .sort((a, b) => a.length - b.length).slice(0, 4);
      const thinBand = offset < thick + thin || !row.background.length ? row.inFlight : row.background;
      let intervals = offset < thick ? [] : hits(thinBand);
      // The main band has no byte counts, so add the transfers that were in flight at the same time.
      if (!intervals.length) intervals = [...hits(row.main), ...hits(row.inFlight, 0).slice(0, 2)];
      const lines = intervals.map(({ kind, text, length }) => {
        const prefix = text === data.labels[kind] || kind === "background" ? "" : data.labels[kind] + ": ";
        return `${prefix}${text} (${formatTime(length)})`;
      });
      const heading = [row.name, ...hits(row.steps, 0).map(({ text }) => text)].join(", ");
      return [heading, ...lines, "at " + formatTime(time)].join("\n");
    });

    function zoom(factor, shift) {
      const center = (start + end) / 2 + shift * (end - start);
      const span = Math.min(data.length, Math.max((end - start) * factor, data.length / 2000, 10));
      start = Math.max(0, Math.min(center - span / 2, data.length - span));
      end = start + span;
      draw();
    }

    for (const [textContent, title, factor, shift] of [
      ["+", "zoom in", 0.5, 0], ["−", "zoom out", 2, 0], ["◀", "earlier", 1, -0.4], ["▶", "later", 1, 0.4],
      ["all", "reset zoom", Infinity, 0],
    ]) {
      const button = Object.assign(document.createElement("button"), { type: "button", textContent, title });
      button.setAttribute("aria-label", title);
      button.addEventListener("click", () => zoom(factor, shift));
      svg.parentNode.querySelector(".zoom").append(button);
    }
    draw();
    new ResizeObserver(() => { if (screenWidth() !== width) requestAnimationFrame(() => draw()); }).observe(svg.parentNode);
    addEventListener("beforeprint", () => { start = 0; end = data.length; draw(PRINT_WIDTH); });
    addEventListener("afterprint", () => draw());
  }

  document.querySelectorAll("svg.marks").forEach(setUpChart);
  for (const svg of document.querySelectorAll("svg.timeline")) setUpTimeline(svg, JSON.parse(svg.nextElementSibling.textContent));
  addEventListener("scroll", hideTooltip, { passive: true });

  let collapsed = [];
  addEventListener("beforeprint", () => {
    collapsed = [...document.querySelectorAll("details:not([open])")];
    for (const section of collapsed) section.open = true;
  });
  addEventListener("afterprint", () => { for (const section of collapsed) section.open = false; });
})();
