import { type ReactNode, useEffect } from "react";
import { Link, useParams } from "react-router";
import { meshLink } from "../links";

export interface Crumb {
  label: string;
  to: string;
}

interface Props {
  title: string;
  /** The pages above this one. Inside a mesh, "Meshes" and the mesh come first by themselves. */
  crumbs?: readonly Crumb[];
  /** Badges beside the title. */
  badges?: ReactNode;
  description?: ReactNode;
  actions?: ReactNode;
  /**
   * The page is exactly as high as the window, and a child with the class `grow` takes the rest.
   */
  fill?: boolean;
  children: ReactNode;
}

/** The frame of every page. Its children are stacked with even gaps. */
export function Page({ title, crumbs = [], badges, description, actions, fill, children }: Props) {
  const { mesh } = useParams();
  const ofMesh = mesh
    ? [
        { label: "Meshes", to: "/meshes" },
        ...(title === mesh && !crumbs.length ? [] : [{ label: mesh, to: meshLink(mesh) }]),
      ]
    : [];
  const trail = [...ofMesh, ...crumbs];
  useEffect(() => {
    document.title = [...new Set([title, mesh, "Ikada"])].filter(Boolean).join(" · ");
  }, [title, mesh]);
  return (
    <div className={fill ? "page stack fill" : "page stack"}>
      <div className="page-header">
        <div className="grow">
          {trail.length > 0 && (
            <nav className="crumbs" aria-label="Breadcrumbs">
              {trail.map(({ label, to }) => (
                <Link key={`${label} ${to}`} to={to}>
                  {label}
                </Link>
              ))}
            </nav>
          )}
          <div className="row">
            <h1>{title}</h1>
            {badges}
          </div>
          {description && <p className="muted">{description}</p>}
        </div>
        {actions && <div className="row">{actions}</div>}
      </div>
      {children}
    </div>
  );
}
