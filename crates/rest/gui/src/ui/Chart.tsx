import { useEffect, useRef } from "react";
import uPlot from "uplot";
import "uplot/dist/uPlot.min.css";
import { token, useTheme } from "../shell/theme";

export interface Series {
  label: string;
  values: readonly (number | null)[];
  /** A colour token, such as "--bad". The default is the next of --chart-1 to --chart-4. */
  color?: string;
}

interface Props {
  label: string;
  /** Milliseconds since 1970, ascending. */
  times: readonly number[];
  series: readonly Series[];
  format?: (value: number) => string;
  height?: number;
}

/** Lines over time. */
export function Chart({ label, times, series, format = String, height = 160 }: Props) {
  const frame = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(null);
  const { theme } = useTheme();
  const formatter = useRef(format);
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
    const clock = (seconds: number) => new Date(seconds * 1000).toLocaleTimeString("en-GB");
    const options: uPlot.Options = {
      width: element.clientWidth,
      height,
      cursor: { y: false, drag: { x: false } },
      scales: { y: { range: (_, __, max) => [0, max > 0 ? max * 1.1 : 1] } },
      axes: [
        {
          ...axis,
          grid: { show: false },
          size: 26,
          space: 90,
          values: (_, ticks) => ticks.map(clock),
        },
        { ...axis, size: 60, values: (_, ticks) => ticks.map((tick) => formatter.current(tick)) },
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
    plot.current?.setData([
      times.map((time) => time / 1000),
      ...series.map(({ values }) => [...values]),
    ]);
  });
  return <div className="chart" role="img" aria-label={label} ref={frame} />;
}
