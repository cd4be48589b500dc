import { Link } from "react-router";
import { isUnresolved, qualifierOf, type ServiceRef } from "./incidents";

export function ServiceName({ service, to }: { service: ServiceRef; to?: string }) {
  return (
    <span>
      {to && !isUnresolved(service) ? <Link to={to}>{service.name}</Link> : service.name}{" "}
      <span className="muted incident-qualifier">{qualifierOf(service)}</span>
    </span>
  );
}
