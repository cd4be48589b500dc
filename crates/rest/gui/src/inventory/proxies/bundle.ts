import { strToU8, zipSync } from "fflate";
import { getJson, getText, type Query } from "../../api/client";
import { type ResourceRef, resourcePath } from "../../api/kinds";
import { toYaml } from "../../ui/YamlView";

/**
 * A zip archive of a proxy's resource, insight, policies and Envoy pages. The parts that cannot be
 * read are named in `missing.txt`.
 */
export async function bundle(proxy: ResourceRef): Promise<Uint8Array<ArrayBuffer>> {
  const base = resourcePath(proxy);
  const text = (page: string, query?: Query) => getText(`${base}/${page}`, query);
  const parts = Object.entries({
    "resource.yaml": getJson(base).then(toYaml),
    "overview.json": text("_overview"),
    "config-dump.json": text("xds", { include_eds: true }),
    "stats.txt": text("stats"),
    "clusters.txt": text("clusters"),
    ...(proxy.type === "Dataplane" && {
      "ports.json": text("_ports"),
      "effective.json": text("_effective"),
      "rules.json": text("_rules"),
    }),
  });
  const files: Record<string, Uint8Array> = {};
  const missing: string[] = [];
  const collect = async ([name, content]: [string, Promise<string>]) => {
    try {
      files[name] = strToU8(await content);
    } catch (error) {
      missing.push(`${name}: ${error instanceof Error ? error.message : error}\n`);
    }
  };
  await Promise.all(parts.map(collect));
  if (missing.length === parts.length) throw new Error(missing.join(""));
  if (missing.length) files["missing.txt"] = strToU8(missing.sort().join(""));
  return new Uint8Array(zipSync(files, { level: 3 }));
}
