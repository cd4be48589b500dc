// The typed client. `npm run client` generates schema.d.ts from `ikada-cp openapi`.

import createClient from "openapi-fetch";
import { apiUrl } from "../config";
import { connection } from "../live/connection";
import type { components, paths } from "./schema";

export type Schemas = components["schemas"];

/** The fields that every resource has. */
export interface Resource {
  type: string;
  name: string;
  mesh?: string;
  labels?: Record<string, string>;
  creationTime?: string;
  modificationTime?: string;
  kri?: string;
  spec?: unknown;
  status?: unknown;
}

export interface List<T> {
  items: T[];
  total: number;
}

/** A failed request. The status is 0 if the control plane did not answer. */
export class ApiError extends Error {
  readonly status: number;
  readonly title: string;
  /** The fields that were rejected. */
  readonly fields: Schemas["Parameter"][];

  constructor(status: number, body: unknown) {
    const { title, detail, invalid_parameters } = (
      typeof body === "object" && body ? body : {}
    ) as Partial<Schemas["ErrorBody"]>;
    super(detail || `The request failed with status ${status}.`);
    this.status = status;
    this.title = title ?? "The request failed";
    this.fields = invalid_parameters ?? [];
  }
}

/** Whether the same request may succeed when the control plane is back. */
export const isOutage = (error: unknown) =>
  error instanceof ApiError && [0, 429, 502, 503, 504].includes(error.status);

/**
 * It receives `refused` when a request gets 401 or 403, which may mean that the session has ended.
 */
export const sessionEvents = new EventTarget();

/** The time after a change in which another node may still lack it. */
const REPLICATION = 3000;
let linearizableUntil = 0;

/**
 * Makes the next reads linearizable. Behind a load balancer, they may reach a node that has not yet
 * applied a change that the tab knows of.
 */
export function expectChange() {
  linearizableUntil = Date.now() + REPLICATION;
}

const transmit = (request: Request) =>
  fetch(request).catch((error: unknown) => {
    throw request.signal.aborted
      ? error
      : new ApiError(0, { title: "No answer", detail: "The control plane cannot be reached." });
  });

/**
 * A read takes what the node has, so that the GUI works without a quorum. The stream says if that
 * is out of date.
 */
async function read(request: Request): Promise<Response> {
  if (Date.now() < linearizableUntil && connection.get().state === "live") {
    const response = await transmit(request.clone());
    if (response.status !== 503) return response;
  }
  request.headers.set("Ikada-Read", "stale");
  return transmit(request);
}

function write(request: Request): Promise<Response> {
  request.headers.set("X-Requested-With", "ikada-gui");
  return transmit(request).finally(expectChange);
}

/** Every request goes through here. */
export async function send(request: Request): Promise<Response> {
  const response = await (request.method === "GET" ? read(request) : write(request));
  const isRefused = response.status === 401 || response.status === 403;
  if (isRefused && !request.url.endsWith("/who-am-i"))
    sessionEvents.dispatchEvent(new Event("refused"));
  return response;
}

export const api = createClient<paths>({ baseUrl: apiUrl, fetch: send });

/**
 * Gives the body of a response or throws an ApiError: `await ok(api.POST("/_batch", { body }))`.
 */
export async function ok<T>(
  call: Promise<{ data?: T; error?: unknown; response: Response }>,
): Promise<T> {
  const { data, error, response } = await call;
  if (!response.ok) throw new ApiError(response.status, error);
  return data as T;
}

export type Query = Record<string, string | number | boolean | readonly string[] | undefined>;

/** Leaves out empty values, and gives "" or "?a=b". */
export function queryString(query: Query = {}): string {
  const params = new URLSearchParams();
  for (const [key, value] of Object.entries(query)) {
    for (const one of [value].flat())
      if (one !== undefined && one !== "") params.append(key, String(one));
  }
  return params.size ? `?${params}` : "";
}

/**
 * A request for a path that depends on a kind, which the typed client cannot express. It throws an
 * ApiError.
 */
export async function request(path: string, query?: Query, init?: RequestInit): Promise<Response> {
  const response = await send(new Request(apiUrl + path + queryString(query), init));
  if (!response.ok)
    throw new ApiError(response.status, await response.json().catch(() => undefined));
  return response;
}

export async function getJson<T>(path: string, query?: Query, signal?: AbortSignal): Promise<T> {
  return (await request(path, query, { signal })).json();
}

export async function getText(path: string, query?: Query, signal?: AbortSignal): Promise<string> {
  return (await request(path, query, { signal })).text();
}
