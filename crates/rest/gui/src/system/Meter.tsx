import type { Tone } from "../ui";

/** A bar that illustrates the number beside it. */
export function Meter({ share, tone }: { share: number; tone: Tone }) {
  return (
    <span className={`system-meter tone-${tone}`} aria-hidden>
      <span style={{ width: `${Math.min(100, share * 100) || 0}%` }} />
    </span>
  );
}
