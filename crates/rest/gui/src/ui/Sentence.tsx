/** A text of the control plane, in which backticks mark commands. */
export function MarkedText({ text }: { text: string }) {
  return text.split("`").map((part, index) => (index % 2 ? <code key={index}>{part}</code> : part));
}

/** A marked text that gets a capital letter, so it must not begin with a name. */
export function Sentence({ text }: { text: string }) {
  return <MarkedText text={text.charAt(0).toUpperCase() + text.slice(1)} />;
}
