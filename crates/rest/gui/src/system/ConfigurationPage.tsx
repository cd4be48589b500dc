import { SearchX } from "lucide-react";
import { config } from "../config";
import { useGet } from "../live/hooks";
import { Card, type Column, Empty, Facts, Loaded, Page, ParamTabs, SearchBox, Table } from "../ui";
import { YamlView } from "../ui/YamlView";
import { useParam } from "../url";
import { flatten, type Setting } from "./settings";
import "./system.css";

const TABS = [
  { value: "settings", label: "Settings" },
  { value: "yaml", label: "YAML" },
];

const COLUMNS: Column<Setting>[] = [
  {
    header: "Setting",
    cell: ({ key }) => (
      <code className="system-setting">
        <span className="muted">{key.slice(0, key.lastIndexOf(".") + 1)}</span>
        {key.slice(key.lastIndexOf(".") + 1)}
      </code>
    ),
  },
  {
    header: "Value",
    cell: ({ value }) =>
      value ? <code className="system-setting">{value}</code> : <span className="muted">–</span>,
  },
];

function Settings({ settings }: { settings: unknown }) {
  const words = useParam("q")[0].toLowerCase().split(/\s+/);
  const rows = flatten(settings).filter(({ key, value }) =>
    words.every((word) => `${key} ${value}`.toLowerCase().includes(word)),
  );
  const empty = (
    <Empty title="No setting matches" icon={<SearchX />}>
      Try a part of its name, such as <code>tls</code>.
    </Empty>
  );
  return (
    <Card actions={<SearchBox label="Filter by name or value" />} flush>
      <Table
        label="Settings"
        columns={COLUMNS}
        rows={rows}
        rowKey={({ key }) => key}
        empty={empty}
      />
    </Card>
  );
}

export function ConfigurationPage() {
  const settings = useGet("/config", {});
  const server = useGet("/", {}).data;
  const [tab] = useParam("tab", "settings");
  return (
    <Page
      title="Configuration"
      description="The settings in effect on this node, without secrets. To change one, edit the node's configuration and restart it."
    >
      <Card>
        <Facts
          items={[
            ["Mode", config.mode === "global" ? "Global" : "Zone"],
            [
              "Version",
              `Ikada ${config.ikadaVersion ?? ""}, with the API of Kuma ${config.version}`,
            ],
            ["Host", server?.hostname],
            ["Instance", server?.instanceId],
            ["Deployment id", server?.clusterId && <code key="id">{server.clusterId}</code>],
          ]}
        />
      </Card>
      <ParamTabs label="Form of the settings" param="tab" tabs={TABS} />
      <Loaded query={settings}>
        {(value) =>
          tab === "yaml" ? (
            <YamlView value={value} label="Settings" />
          ) : (
            <Settings settings={value} />
          )
        }
      </Loaded>
    </Page>
  );
}
