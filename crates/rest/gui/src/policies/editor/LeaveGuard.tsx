import { useEffect } from "react";
import { useBlocker } from "react-router";
import { Button, Dialog } from "../../ui";

/** The state of a navigation that needs no question, because the text was saved. */
export const SAVED = "saved";

/** Asks before unsaved text is left. Render it while there is some. */
export function LeaveGuard({ onDiscard }: { onDiscard: () => void }) {
  const blocker = useBlocker(({ currentLocation, nextLocation, historyAction }) => {
    // The browser's history keeps the state of an earlier save.
    const isSaved = nextLocation.state === SAVED && historyAction !== "POP";
    return !isSaved && currentLocation.pathname !== nextLocation.pathname;
  });
  useEffect(() => {
    const warn = (event: BeforeUnloadEvent) => event.preventDefault();
    window.addEventListener("beforeunload", warn);
    return () => window.removeEventListener("beforeunload", warn);
  }, []);
  if (blocker.state !== "blocked") return null;
  const discard = () => {
    onDiscard();
    blocker.proceed();
  };
  return (
    <Dialog
      title="Discard your changes?"
      onClose={() => blocker.reset()}
      actions={
        <Button variant="danger" onClick={discard}>
          Discard
        </Button>
      }
    >
      You have changed the text and have not saved it.
    </Dialog>
  );
}
