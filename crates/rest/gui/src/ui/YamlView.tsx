import { stringify } from "yaml";
import { type ResourceRef, resourcePath } from "../api/kinds";
import { useJson } from "../live/hooks";
import { useParam } from "../url";
import { CopyButton } from "./Button";
import { CodeView, YamlText } from "./CodeView";
import { Segmented } from "./Filters";
import { Loaded } from "./States";

/**
 * Strings that YAML 1.1 would read as something else, such as `on`, are quoted, because kumactl
 * reads that version.
 */
export const YAML_OPTIONS = { lineWidth: 0, aliasDuplicateObjects: false, compat: "yaml-1.1" };

export const toYaml = (value: unknown) => stringify(value, YAML_OPTIONS) ?? "";

/** Any value as YAML. */
export function YamlView({ value, label = "YAML" }: { value: unknown; label?: string }) {
  return <CodeView text={toYaml(value)} label={label} />;
}

const FORMATS = [
  ["universal", "Universal"],
  ["k8s", "Kubernetes"],
] as const;

/**
 * A stored resource as YAML, in the Universal or the Kubernetes form. It reads the resource and
 * follows its changes.
 */
export function ResourceYaml({ resource }: { resource: ResourceRef }) {
  const format = useParam("format")[0] === "k8s" ? "k8s" : undefined;
  const query = useJson<object>(
    resourcePath(resource),
    { format },
    { watch: [resource.type], mesh: resource.mesh ?? undefined },
  );
  const text = query.data ? toYaml(query.data) : "";
  return (
    <div className="code-frame">
      <div className="code-toolbar">
        <Segmented label="Form of the YAML" param="format" options={FORMATS} />
        <span className="grow" />
        <CopyButton text={text} />
      </div>
      <Loaded query={query}>
        {() => <YamlText text={text} label={`YAML of ${resource.name}`} />}
      </Loaded>
    </div>
  );
}
