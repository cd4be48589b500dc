import { Maximize, Minus, Plus } from "lucide-react";
import {
  type PointerEvent,
  type ReactNode,
  useEffect,
  useLayoutEffect,
  useRef,
  useState,
} from "react";
import { Button } from "../ui";

const MIN_SCALE = 0.2;
const MAX_SCALE = 2;
/** A fitted drawing is neither blown up, nor shrunk until its text cannot be read. It scrolls. */
const FIT = { min: 0.75, max: 1.1 };

interface Props {
  width: number;
  height: number;
  /** When this changes, the pressed button is scrolled into view. */
  selected?: string;
  onBackground(): void;
  children: ReactNode;
}

const clamp = (value: number, min: number, max: number) => Math.min(max, Math.max(min, value));

/**
 * Shows a drawing in a scroll area, so that the keyboard, touch and scroll bars work as usual.
 * Dragging pans, and Ctrl with the wheel zooms.
 */
export function Viewport({ width, height, selected, onBackground, children }: Props) {
  const area = useRef<HTMLElement>(null);
  const [room, setRoom] = useState({ width, height });
  const [chosen, setChosen] = useState<number>();
  const scale =
    chosen ??
    clamp(Math.min((room.width - 2) / width, (room.height - 2) / height), FIT.min, FIT.max);
  const shownScale = useRef(scale);
  const dragged = useRef<number>(undefined);

  useLayoutEffect(() => {
    const element = area.current;
    if (!element) return;
    const measure = () => setRoom({ width: element.offsetWidth, height: element.offsetHeight });
    const observer = new ResizeObserver(measure);
    observer.observe(element);
    measure();
    return () => observer.disconnect();
  }, []);
  useLayoutEffect(() => {
    // The point in the middle stays there.
    const [element, factor] = [area.current, scale / shownScale.current];
    shownScale.current = scale;
    if (!element || chosen === undefined) return;
    const [x, y] = [element.clientWidth / 2, element.clientHeight / 2];
    element.scrollTo((element.scrollLeft + x) * factor - x, (element.scrollTop + y) * factor - y);
  }, [scale, chosen]);
  useEffect(() => {
    // The panel of the selection takes some of the room, and the drawing grows with new calls.
    if (selected && room.width && room.height && width && height)
      area.current
        ?.querySelector('[aria-pressed="true"]')
        ?.scrollIntoView({ block: "nearest", inline: "nearest" });
  }, [selected, room.width, room.height, width, height]);
  useEffect(() => {
    const element = area.current;
    const onWheel = (event: WheelEvent) => {
      if (!event.ctrlKey && !event.metaKey) return;
      event.preventDefault();
      setChosen(
        clamp(
          shownScale.current * 2 ** (clamp(-event.deltaY, -50, 50) / 200),
          MIN_SCALE,
          MAX_SCALE,
        ),
      );
    };
    element?.addEventListener("wheel", onWheel, { passive: false });
    return () => element?.removeEventListener("wheel", onWheel);
  }, []);

  const onPointerDown = (event: PointerEvent<HTMLElement>) => {
    const isOnDrawing =
      event.target !== event.currentTarget &&
      !(event.target as Element).closest("button, .map-hit");
    if (event.pointerType !== "mouse" || event.button !== 0 || !isOnDrawing) return;
    dragged.current = 0;
    event.currentTarget.setPointerCapture(event.pointerId);
  };
  const onPointerMove = ({ currentTarget, movementX, movementY }: PointerEvent<HTMLElement>) => {
    if (dragged.current === undefined) return;
    dragged.current += Math.hypot(movementX, movementY);
    currentTarget.scrollBy(-movementX, -movementY);
  };
  const onPointerUp = () => {
    if (dragged.current !== undefined && dragged.current < 4) onBackground();
    dragged.current = undefined;
  };
  const zoom = (factor: number) => setChosen(clamp(scale * factor, MIN_SCALE, MAX_SCALE));

  return (
    <div className="map-viewport">
      <section
        className="map-scroll"
        aria-label="Graph of the services"
        ref={area}
        {...{ onPointerDown, onPointerMove, onPointerUp }}
      >
        <div className="map-centre">
          <div className="map-size" style={{ width: width * scale, height: height * scale }}>
            <div className="map-drawing" style={{ width, height, transform: `scale(${scale})` }}>
              {children}
            </div>
          </div>
        </div>
      </section>
      <div className="map-zoom">
        <Button variant="quiet" aria-label="Zoom in" onClick={() => zoom(1.25)}>
          <Plus />
        </Button>
        <Button variant="quiet" aria-label="Zoom out" onClick={() => zoom(0.8)}>
          <Minus />
        </Button>
        <Button variant="quiet" aria-label="Fit to the window" onClick={() => setChosen(undefined)}>
          <Maximize />
        </Button>
      </div>
    </div>
  );
}
