import { useEffect, useRef } from "react";
import uPlot from "uplot";
import "uplot/dist/uPlot.min.css";
import { clockTime } from "../format";
import { token, useTheme } from "../shell/theme";

export interface Series {
  label: string;
  values: readonly (number | null)[];
  /** A colour token, such as "--bad". The default is the next of --chart-1 to --chart-4. */
  color?: string;
}

/** A moment that is drawn as a dashed vertical line. */
export interface ChartMark {
  /** Milliseconds since 1970. */
  time: number;
  label: string;
}

/** A label that would overlap an earlier one of the list is left out. */
function drawMarks(chart: uPlot, marks: readonly ChartMark[]) {
  const { ctx, bbox } = chart;
  const pixel = uPlot.pxRatio;
  ctx.save();
  ctx.strokeStyle = token("--text-muted");
  ctx.fillStyle = token("--text-muted");
  ctx.font = `${10 * pixel}px ${token("--font")}`;
  ctx.textAlign = "center";
  ctx.textBaseline = "bottom";
  ctx.lineWidth = pixel;
  ctx.setLineDash([3 * pixel, 3 * pixel]);

  const labelled: number[] = [];
  for (const { time, label } of marks) {
    const x = chart.valToPos(time / 1000, "x", true);
    if (!(x >= bbox.left && x <= bbox.left + bbox.width)) continue;
    ctx.stroke(new Path2D(`M${x},${bbox.top}v${bbox.height}`));
    const room = ctx.measureText(label).width + 4 * pixel;
    if (labelled.some((other) => Math.abs(other - x) < room)) continue;
    ctx.fillText(label, x, bbox.top - pixel);
    labelled.push(x);
  }
  ctx.restore();
}

/** Unlike uPlot's own steps, these give a narrow chart of a few minutes several ticks. */
const TICK_SECONDS = [1, 5, 10, 15, 30, 60, 120, 180, 300, 600, 1800, 3600, 21_600, 86_400];

interface Props {
  label: string;
  /** Milliseconds since 1970, ascending. */
  times: readonly number[];
  series: readonly Series[];
  marks?: readonly ChartMark[];
  format?: (value: number) => string;
  height?: number;
}

/** Lines over time. */
export function Chart({ label, times, series, marks = [], format = String, height = 160 }: Props) {
  const frame = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(null);
  const { theme } = useTheme();
  const formatter = useRef(format);
  const currentMarks = useRef(marks);
  const shape = JSON.stringify({
    theme,
    lines: series.map(({ label, color }, index) => ({
      label,
      color: color ?? `--chart-${(index % 4) + 1}`,
    })),
  });
  useEffect(() => {
    const element = frame.current;
    if (!element) return;
    const { lines }: { lines: { label: string; color: string }[] } = JSON.parse(shape);
    const axis = {
      stroke: token("--text-muted"),
      font: `11px ${token("--font")}`,
      ticks: { show: false },
      grid: { stroke: token("--border"), width: 1 },
    };
    const clock = (seconds: number) => clockTime(seconds * 1000);
    const options: uPlot.Options = {
      width: element.clientWidth,
      height,
      cursor: { y: false, drag: { x: false } },
      scales: { y: { range: (_, __, max) => [0, max > 0 ? max * 1.1 : 1] } },
      hooks: { draw: [(chart) => drawMarks(chart, currentMarks.current)] },
      axes: [
        {
          ...axis,
          grid: { show: false },
          size: 26,
          space: 70,
          incrs: TICK_SECONDS,
          values: (_, ticks) => ticks.map(clock),
        },
        {
          ...axis,
          size: 60,
          space: 22,
          values: (_, ticks) => ticks.map((tick) => formatter.current(tick)),
        },
      ],
      series: [
        { label: "Time", value: (_, seconds) => (seconds == null ? "–" : clock(seconds)) },
        ...lines.map<uPlot.Series>(({ label, color }) => ({
          label,
          stroke: token(color),
          width: 1.5,
          value: (_, value) => (value == null ? "–" : formatter.current(value)),
        })),
      ],
    };
    const chart = new uPlot(options, [[], ...lines.map(() => [])], element);
    const observer = new ResizeObserver(() =>
      chart.setSize({ width: element.clientWidth, height }),
    );
    observer.observe(element);
    plot.current = chart;
    return () => {
      observer.disconnect();
      chart.destroy();
    };
  }, [shape, height]);
  useEffect(() => {
    formatter.current = format;
    currentMarks.current = marks;
    plot.current?.setData([
      times.map((time) => time / 1000),
      ...series.map(({ values }) => [...values]),
    ]);
  });
  return <div className="chart" role="img" aria-label={label} ref={frame} />;
}
