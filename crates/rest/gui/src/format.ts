// Numbers, sizes and times for people.

const whole = new Intl.NumberFormat("en");
const short = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });

export const count = (n: number) => whole.format(n);

/** "1 proxy", "2 proxies". */
export const plural = (n: number, one: string, many = `${one}s`) =>
  `${count(n)} ${n === 1 ? one : many}`;

export function bytes(n: number): string {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(units.length - 1, Math.max(0, Math.floor(Math.log2(n) / 10)));
  return `${short.format(n / 1024 ** power)} ${units[power]}`;
}

/** A duration in its largest unit: "12.5 ms", "3 min". */
export function duration(ms: number): string {
  if (ms < 1000) return `${short.format(ms)} ms`;
  if (ms < 60_000) return `${short.format(ms / 1000)} s`;
  if (ms < 3_600_000) return `${Math.floor(ms / 60_000)} min`;
  if (ms < 172_800_000) return `${Math.floor(ms / 3_600_000)} h`;
  return `${count(Math.floor(ms / 86_400_000))} days`;
}

/** "5 min ago" or "in 3 h". */
export function relative(time: number, now: number): string {
  const distance = Math.floor(Math.abs(now - time) / 1000) * 1000;
  if (distance < 10_000) return "just now";
  return time < now ? `${duration(distance)} ago` : `in ${duration(distance)}`;
}

/** The local time of day: "14:05:09". */
export const clockTime = (time: number) => new Date(time).toLocaleTimeString("en-GB");
