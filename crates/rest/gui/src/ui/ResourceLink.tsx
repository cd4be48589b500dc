import type { ReactNode } from "react";
import { Link } from "react-router";
import type { ResourceRef } from "../api/kinds";
import { resourceLink } from "../links";

/** A link to the page of any resource. Its text is the name, unless it has children. */
export function ResourceLink({ to, children }: { to: ResourceRef; children?: ReactNode }) {
  return <Link to={resourceLink(to)}>{children ?? to.name}</Link>;
}
