import { Empty, Page } from "../../ui";
import { usePathParam } from "../../url";
import { ProxyList } from "./ProxyList";

export function ProxiesPage() {
  const mesh = usePathParam("mesh");
  const empty = (
    <Empty
      title="This mesh has no proxies"
      command={`ikadactl enroll web --mesh ${mesh} --port 8080`}
    >
      Enroll a service, and run the printed command on its machine. One that only calls needs no
      port.
    </Empty>
  );
  return (
    <Page title="Proxies">
      <ProxyList key={mesh} mesh={mesh} empty={empty} />
    </Page>
  );
}
