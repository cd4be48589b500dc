import { useQuery } from "@tanstack/react-query";
import { Loading } from "../../ui";
import { ChangeDialog } from "../change/ChangeDialog";
import { Failure, Refusal } from "../change/Feedback";
import { ONCE } from "../change/write";
import { readAllow } from "./AllowOffer";

export interface CallEnds {
  /** The name of a Dataplane or of a service. */
  client: string;
  /** The id of a node of the map, or the name of a service. */
  service: string;
}

/** The write that allows one call, as the control plane works it out. */
export function useAllow(mesh: string, query?: CallEnds) {
  return useQuery({
    queryKey: ["allow", mesh, query],
    queryFn: ({ signal }) => readAllow(mesh, query ?? { client: "", service: "" }, signal),
    enabled: query !== undefined,
    ...ONCE,
  });
}

interface Props {
  mesh: string;
  call: CallEnds;
  title: string;
  onSaved?: (revision: number) => void;
  onClose: () => void;
}

export function AllowDialog({ call, ...dialog }: Props) {
  const { data: answer, error, isFetching, refetch } = useAllow(dialog.mesh, call);
  const data = isFetching || error ? undefined : answer;
  const change = data?.batch ? { batch: data.batch } : undefined;
  return (
    <ChangeDialog
      {...dialog}
      subtitle="A MeshTrafficPermission will allow all of its requests."
      verb="Allow"
      change={change}
      onOutdated={() => void refetch()}
    >
      {isFetching && <Loading />}
      {error && !isFetching && <Failure error={error} />}
      <Refusal text={data?.refusal} />
    </ChangeDialog>
  );
}
