// The fields of each form.

import type { ComponentProps } from "react";
import { isHttp, type Service, type Task } from "./tasks";

export const DEFAULTS = {
  timeout: "5s",
  idle: "1h",
  retries: "3",
  retryOn: "unsent",
  share: "10",
  rate: "100",
  interval: "1s",
};

interface Props {
  task: Task;
  services: readonly Service[];
  service?: Service;
  other?: Service;
  protocol: string;
  /** The name that the policy gets if the user types none. */
  name: string;
  values: Record<string, string>;
  onChange: (field: string, value: string) => void;
}

const DURATION = {
  pattern: String.raw`((\d{1,6}(\.\d*)?|\.\d+)(ms|s|m|h))+`,
  title: "A duration, such as 500ms, 5s or 2m",
};
const TAG = { pattern: "[^=]+=.+", title: "A tag and its value, such as version=v2" };

export function Fields({
  task,
  services,
  service,
  other,
  protocol,
  name,
  values,
  onChange,
}: Props) {
  const bound = (field: string) => ({
    value: values[field] ?? "",
    onChange: ({ target }: { target: { value: string } }) => onChange(field, target.value),
  });
  const input = (field: string, label: string, props: ComponentProps<"input">) => (
    <label className="field">
      {label}
      <input required {...props} {...bound(field)} />
    </label>
  );
  const select = (field: string, label: string, options: string[][], required = true) => (
    <label className="field">
      {label}
      <select aria-label={label} required={required} {...bound(field)}>
        {options.map(([value, text]) => (
          <option key={value} value={value}>
            {text ?? value}
          </option>
        ))}
      </select>
    </label>
  );
  const among = (first: string, all: readonly Service[]) => [
    ["", first],
    ...all.map(({ title }) => [title]),
  ];
  const withProxies = services.filter(({ proxies }) => proxies);
  if (task === "allow") {
    return (
      <>
        {input("client", "Client", {
          list: "policy-services",
          placeholder: "A service or a Dataplane",
        })}
        {input("service", "Service", { list: "policy-services" })}
        <datalist id="policy-services">
          {[...new Set(withProxies.map(({ name }) => name))].map((name) => (
            <option key={name} value={name} />
          ))}
        </datalist>
      </>
    );
  }
  const [isOfServer, hasRequests] = [task === "rate-limit", isHttp(protocol)];
  const ports =
    !isOfServer && service && service.ports.length > 1
      ? service.ports.map(({ port, name }) => [
          String(port),
          name ? `${port} (${name})` : String(port),
        ])
      : undefined;
  const retryOn = [
    [
      "unsent",
      protocol === "grpc" ? "The service is unavailable" : "The request did not reach the service",
    ],
    ["errors", "Any server error, which also repeats writes"],
  ];
  return (
    <>
      {!isOfServer && select("client", "Client", among("All sidecars", withProxies), false)}
      {select("service", "Service", among("Choose a service", isOfServer ? withProxies : services))}
      {ports && select("port", "Port", [["", "Choose a port"], ...ports])}
      {task === "timeout" &&
        (hasRequests
          ? input("timeout", "Request timeout", DURATION)
          : input("idle", "Idle timeout of a connection", DURATION))}
      {task === "retry" && input("retries", "Retries", { type: "number", min: 0, max: 100 })}
      {task === "retry" &&
        hasRequests &&
        input("perTry", "Timeout of each try", {
          ...DURATION,
          required: false,
          placeholder: "Unchanged",
        })}
      {task === "retry" && hasRequests && select("retryOn", "Retry if", retryOn)}
      {task === "split" && select("other", "Send a share to", among("Choose a service", services))}
      {task === "split" && input("share", "Share in percent", { type: "number", min: 0, max: 100 })}
      {task === "split" && other === service && service?.ports.length === 0 && (
        <>
          {input("tag", "Tag of the current instances", { ...TAG, placeholder: "version=v1" })}
          {input("otherTag", "Tag of those that get the share", {
            ...TAG,
            placeholder: "version=v2",
          })}
        </>
      )}
      {isOfServer &&
        input("rate", `${hasRequests ? "Requests" : "Connections"} to each instance`, {
          type: "number",
          min: 1,
        })}
      {isOfServer &&
        select("interval", "In each", [
          ["1s", "Second"],
          ["1m", "Minute"],
          ["1h", "Hour"],
        ])}
      {input("name", "Name of the policy", { required: false, placeholder: name })}
    </>
  );
}
