import { Check, Copy, Download } from "lucide-react";
import { type ComponentProps, useEffect, useState } from "react";
import { Link, type LinkProps } from "react-router";

type Variant = "plain" | "primary" | "danger" | "quiet";

export function Button({
  variant = "plain",
  ...props
}: ComponentProps<"button"> & { variant?: Variant }) {
  return <button type="button" className={`button ${variant}`} {...props} />;
}

export function LinkButton({ variant = "plain", ...props }: LinkProps & { variant?: Variant }) {
  return <Link className={`button ${variant}`} {...props} />;
}

/** Browsers have `navigator.clipboard` only on HTTPS and localhost. */
async function copy(text: string, beside: Element): Promise<boolean> {
  if (navigator.clipboard) return navigator.clipboard.writeText(text).then(() => true);
  const area = Object.assign(document.createElement("textarea"), {
    value: text,
    className: "sr-only",
  });
  beside.after(area);
  area.select();
  const copied = document.execCommand("copy");
  area.remove();
  return copied;
}

export function CopyButton({ text, label = "Copy" }: { text: string; label?: string }) {
  const [copied, setCopied] = useState<boolean>();
  useEffect(() => {
    if (copied === undefined) return;
    const timer = setTimeout(() => setCopied(undefined), 1500);
    return () => clearTimeout(timer);
  }, [copied]);
  return (
    <Button
      onClick={(event) => copy(text, event.currentTarget).then(setCopied, () => setCopied(false))}
      aria-live="polite"
    >
      {copied ? <Check /> : <Copy />}
      {copied === undefined ? label : copied ? "Copied" : "Could not copy"}
    </Button>
  );
}

/** Saves data as a file. */
export function download(filename: string, data: BlobPart) {
  const href = URL.createObjectURL(new Blob([data], { type: "application/octet-stream" }));
  Object.assign(document.createElement("a"), { href, download: filename }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

export function DownloadButton({ filename, text }: { filename: string; text: string }) {
  return (
    <Button onClick={() => download(filename, text)}>
      <Download />
      Download
    </Button>
  );
}
