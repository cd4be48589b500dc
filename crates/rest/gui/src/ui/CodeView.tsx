import type { ReactNode } from "react";
import { CopyButton } from "./Button";

/** The parts of a line of block YAML: indentation with dashes, a key, and a value. */
const LINE = /^([\s-]*)((?:"[^"]*"|[^\s"'#][^\s]*?):(?=\s|$))?(.*)$/s;

function Line({ text }: { text: string }) {
  const [, indent, key, value = ""] = LINE.exec(text) ?? [];
  const isLiteral = /^\s*(-?\d+(\.\d+)?|true|false|null|\{\}|\[\])$/.test(value);
  return (
    <>
      {indent}
      <span className="syntax-key">{key}</span>
      <span className={isLiteral ? "syntax-number" : "syntax-string"}>{value}</span>
      {"\n"}
    </>
  );
}

/** Coloured YAML without a frame. For long texts, use TextView. */
export function YamlText({ text, label }: { text: string; label: string }) {
  const lines = text.trimEnd().split("\n");
  return (
    // biome-ignore lint/a11y/noNoninteractiveTabindex: the text must scroll by keyboard.
    <section className="code" aria-label={label} tabIndex={0}>
      <pre>
        {lines.length > 3000 ? text : lines.map((line, index) => <Line key={index} text={line} />)}
      </pre>
    </section>
  );
}

/** Coloured YAML with a button that copies it. */
export function CodeView({
  text,
  label,
  actions,
}: {
  text: string;
  label: string;
  actions?: ReactNode;
}) {
  return (
    <div className="code-frame">
      <div className="code-toolbar">
        <div className="row grow">{actions ?? <span className="muted">{label}</span>}</div>
        <CopyButton text={text} />
      </div>
      <YamlText text={text} label={label} />
    </div>
  );
}
