// The links of `apiServer.gui.serviceLinks`.

type Names = Record<"service" | "mesh" | "zone" | "namespace", string>;

/** Fills in the names of a service. A link that is not one of HTTP or HTTPS is left out. */
export function linksFor(items: readonly string[], names: Names): { title: string; url: string }[] {
  return items.flatMap((item) => {
    const [, title, template] = /^([^=]+)=(https?:\/\/.+)$/.exec(item) ?? [];
    const url = template?.replace(/\{(service|mesh|zone|namespace)\}/g, (_, key: keyof Names) =>
      encodeURIComponent(names[key]),
    );
    return title && url ? [{ title: title.trim(), url }] : [];
  });
}
