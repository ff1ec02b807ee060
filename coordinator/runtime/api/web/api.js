// The way to the API, and who is logged in.
import { useEffect, useState } from "./vendor/hooks.js";

const TOKEN = "cleancut-token";
const POLL_MS = 3000;
const signals = new EventTarget();

/** What all views know. The shell sets it: `me` is /v1/whoami, and `status` is /v1/status. */
export const known = { me: null, status: null };
/** Whether it is a program with one folder, whose user has never met a participant or a coordinator. */
export const isAlone = () => known.status?.coordinators[0]?.id === "embedded" && known.status.stopped !== "cluster";

// A cluster's token is kept in this tab only. The key of `cleancut ui` ends with that process, so other tabs may share it.
export const token = () => sessionStorage.getItem(TOKEN) || localStorage.getItem(TOKEN) || "";

export function logIn(given, { shared = false } = {}) {
  for (const storage of [sessionStorage, localStorage]) storage.removeItem(TOKEN);
  if (given) (shared ? localStorage : sessionStorage).setItem(TOKEN, given);
}

export class Refusal extends Error {
  constructor(status, { code = "", message = `The answer had the HTTP status ${status}.`, hint = "" } = {}) {
    super(message);
    Object.assign(this, { status, code, hint });
  }
}

/** A path with a query. Each part is quoted, and what is empty is left out of the query. */
export function address(parts, query = {}) {
  const kept = Object.entries(query).filter(([, value]) => value !== undefined && value !== null && value !== "");
  return `/${parts.map(encodeURIComponent).join("/")}${kept.length ? `?${new URLSearchParams(kept)}` : ""}`;
}

export const v1 = (parts, query) => address(["v1", ...[parts].flat()], query);
export const ofAgent = (agent, rest, query) => v1(["agents", ...agent.split("/"), ...[rest].flat()], query);

/** The answer as JSON. A `body` is an object, or JSON that is text already. Throws a `Refusal`. */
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

/** Something was changed: all views ask again. */
export const refresh = () => signals.dispatchEvent(new Event("refresh"));
document.addEventListener("visibilitychange", () => document.hidden || refresh());

/** `{data, error}` for a path, kept up to date while the tab is seen. With `every: 0` it is asked once; without a path, never. */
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
      // What is slow to answer is asked less often.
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
