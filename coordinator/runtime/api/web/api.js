// The API client and the login state.
import { useEffect, useState } from "./vendor/hooks.js";

const TOKEN = "cleancut-token";
const POLL_MS = 3000;
const signals = new EventTarget();

/** State shared by all views. The shell sets `me` from /v1/whoami and `status` from /v1/status. */
export const known = { me: null, status: null };
/** Whether this is folder mode, where participants and coordinators are hidden from the user. */
export const isAlone = () => known.status?.coordinators[0]?.id === "embedded" && known.status.stopped !== "cluster";

// A cluster's token is kept in this tab only. The key of `cleancut ui` ends with that process, so other tabs may share it.
export const token = () => sessionStorage.getItem(TOKEN) || localStorage.getItem(TOKEN) || "";

export function logIn(given, { shared = false } = {}) {
  for (const storage of [sessionStorage, localStorage]) storage.removeItem(TOKEN);
  if (given) (shared ? localStorage : sessionStorage).setItem(TOKEN, given);
}

export class Refusal extends Error {
  constructor(status, { code = "", message = `The response could not be read. HTTP status: ${status}.`, hint = "" } = {}) {
    super(message);
    Object.assign(this, { status, code, hint });
  }
}

/** Builds a path with a query string. Parts are URL-encoded, and empty parameters are omitted. */
export function address(parts, query = {}) {
  const kept = Object.entries(query).filter(([, value]) => value !== undefined && value !== null && value !== "");
  return `/${parts.map(encodeURIComponent).join("/")}${kept.length ? `?${new URLSearchParams(kept)}` : ""}`;
}

export const v1 = (parts, query) => address(["v1", ...[parts].flat()], query);
export const ofAgent = (agent, rest, query) => v1(["agents", ...agent.split("/"), ...[rest].flat()], query);

/** Sends a request and returns its JSON response. `body` is an object or a JSON string. Throws a `Refusal`. */
export async function ask(path, { body, method = body === undefined ? "GET" : "POST", signal } = {}) {
  const headers = { Authorization: `Bearer ${token()}`, ...(body !== undefined && { "Content-Type": "application/json" }) };
  let response;
  try {
    response = await fetch(path, { method, headers, signal, cache: "no-store", body: typeof body === "object" ? JSON.stringify(body) : body });
  } catch {
    const message = known.me?.ui ? "`cleancut ui` does not answer." : isAlone() ? "The program does not answer." : "This coordinator does not answer.";
    throw new Refusal(0, { code: "no-answer", message, hint: method === "GET" ? "" : "It may or may not have been done. Look again when the page is back." });
  }
  const found = await response.json().catch(() => null);
  if (response.ok && found !== null) return found;
  throw new Refusal(response.status, found?.error);
}

/** Makes all views reload their data, after a change. */
export const refresh = () => signals.dispatchEvent(new Event("refresh"));
document.addEventListener("visibilitychange", () => document.hidden || refresh());

/** Polls a path while the tab is visible; returns `{data, error}`. `every: 0` fetches once; no path, never. */
export function useApi(path, { every = POLL_MS, body, seconds = 150 } = {}) {
  const key = JSON.stringify([path, body]);
  const [state, setState] = useState({});
  useEffect(() => {
    if (!path) return undefined;
    let timer, current;
    async function load() {
      clearTimeout(timer);
      current?.abort();
      const mine = (current = new AbortController()), began = performance.now();
      const limit = setTimeout(() => mine.abort(), seconds * 1000);
      const outcome = await ask(path, { body, signal: mine.signal }).then((data) => ({ data, error: null }), (error) => ({ error }));
      clearTimeout(limit);
      if (mine !== current) return;
      setState((before) => ({ ...(before.key === key && before), key, ...outcome }));
      // Poll slow endpoints less often.
      const pause = Math.min(30_000, Math.max(every || POLL_MS, 5 * (performance.now() - began)));
      if (every || [0, 429, 503].includes(outcome.error?.status)) timer = setTimeout(() => document.hidden || load(), pause);
    }
    load();
    if (every) signals.addEventListener("refresh", load);
    return () => {
      signals.removeEventListener("refresh", load);
      clearTimeout(timer);
      current.abort();
      current = null;
    };
  }, [key, every]);
  return state.key === key ? state : {};
}
