// The shell: login, navigation and search. It shows the view that the address names.
import { ask, known, logIn, refresh, token, useApi, v1 } from "./api.js";
import { Empty, go, Heading, here, html, Icon, Loaded, Note, Problem, Said, to } from "./parts.js";
import { useEffect, useErrorBoundary, useRef, useState } from "./vendor/hooks.js";
import { render } from "./vendor/preact.js";
import { number } from "./words.js";

// A view is a file in views/ and its name here. It exports `path`, in which ":name" stands for any part, and the component `View`,
// which gets these parts and `query`. With `title` and `icon` it is in the navigation; `under` names the view that is marked there.
const VIEWS = await Promise.all([
  "overview",
  "tasks",
  "agents",
  "agent",
  "task",
  "undo",
  "team",
  "epochs",
  "epoch",
  "restore",
  "fork",
  "limits",
  "rules",
  "processes",
  "search",
].map((name) => import(`./views/${name}.js`)));

function viewOf(parts) {
  for (const view of VIEWS) {
    const pattern = view.path.split("/").filter(Boolean);
    if (pattern.length === parts.length && pattern.every((each, at) => each.startsWith(":") || each === parts[at])) {
      return [view, Object.fromEntries(pattern.map((each, at) => [each.slice(1), parts[at]]).filter((_, at) => pattern[at].startsWith(":")))];
    }
  }
  return [{ View: () => html`<${Heading} title="Not found" /><${Empty} title="No view has this address"><a href="#/">Go to the overview</a><//>` }, {}];
}

function useEvent(name, listener) {
  useEffect(() => {
    addEventListener(name, listener);
    return () => removeEventListener(name, listener);
  });
}

function Search() {
  const input = useRef(), due = useRef(), { parts, query } = here(), wanted = parts[0] === "search" ? query.q ?? "" : "";
  useEffect(() => { if (document.activeElement !== input.current) input.current.value = wanted; }, [location.hash]);
  const look = () => go(to("search", { q: input.current.value.trim() }), { replace: here().parts[0] === "search" });
  const soon = (ms) => { clearTimeout(due.current); due.current = setTimeout(look, ms); };
  // "/" focuses the search box, and the arrow keys move from there through the view's rows.
  useEvent("keydown", (event) => {
    const { key, target } = event, typing = target.matches("input, textarea, select");
    if (event.ctrlKey || event.metaKey || event.altKey || target.closest("dialog")) return;
    const rows = [input.current, ...document.querySelectorAll("main tbody td:first-child a, main .lane")], at = rows.indexOf(target);
    const next = key === "/" && !typing ? input.current : at >= 0 && rows[at + { ArrowDown: 1, ArrowUp: -1 }[key]];
    if (!next) return;
    event.preventDefault();
    next.focus();
    next.select?.();
  });
  return html`<form role="search" onSubmit=${(event) => { event.preventDefault(); soon(0); }}>
    <${Icon} path="M11 4a7 7 0 1 0 0 14 7 7 0 0 0 0-14zM20 20l-4-4" />
    <input ref=${input} type="search" aria-label="Search" placeholder="Find a task or an agent" autocomplete="off" spellcheck=${false} onInput=${() => soon(200)} />
    <kbd>/</kbd>
  </form>`;
}

function Told() {
  const [words, setWords] = useState(""), due = useRef();
  useEvent("told", ({ detail }) => {
    setWords(detail);
    clearTimeout(due.current);
    due.current = setTimeout(() => setWords(""), 6000);
  });
  return html`<div class="told" role="status">${words && html`<p>${words}</p>`}</div>`;
}

function Guarded({ children }) {
  const [error] = useErrorBoundary((thrown) => reportError(thrown));
  return error ? html`<${Problem} error=${{ message: `This view has failed: ${error.message}`, hint: "Reload the page." }} />` : children;
}

function Shell({ leave }) {
  const me = useApi(v1("whoami"), { every: 0 }), status = useApi(v1("status"), { every: 2000, seconds: 15 });
  const refusal = [me.error, status.error].find((error) => error?.status === 401 || error?.code === "wrong-role");
  const { parts, query } = here(), [view, named] = viewOf(parts), place = parts.join("/"), main = useRef();
  useEffect(() => { if (refusal) leave(refusal); }, [refusal]);
  // A request that went through a hanging coordinator would otherwise wait for half a minute.
  const way = status.data && `${status.data.leader} ${status.data.through}`, wayBefore = useRef();
  useEffect(() => {
    if (wayBefore.current) refresh();
    wayBefore.current = way;
  }, [way]);
  useEffect(() => {
    scrollTo(0, 0);
    if (parts[0] !== "search") main.current.focus({ preventScroll: true });
  }, [place]);
  Object.assign(known, { me: me.data, status: status.data, stale: Boolean(status.error) });
  const { cluster, stopped, problems, waiting, fork_of: origin } = status.data ?? {};
  const [tone, verdict] = status.error ? ["bad", "Not connected"] : !status.data ? ["plain", "Connecting"] : stopped ? ["plain", "Not running"]
    : problems.length ? ["warn", "Needs attention"] : ["good", "All is well"];
  const open = (waiting?.count ?? 0) + (waiting?.questions ?? 0) + (status.data?.alerts?.totals["dead-letters"] ?? 0);
  return html`<div class="shell">
    <button class="skip" onClick=${() => main.current.focus()}>Skip to the content</button>
    <aside>
      <a class="brand" href="#/"><img src="/web/icon.svg" alt="" /><span><strong>${cluster ?? "Cleancut"}</strong>${cluster && html`<small>Cleancut</small>`}</span></a>
      <nav aria-label="Views">${VIEWS.filter((each) => each.icon).map((each) => html`
        <a href="#/${each.path}" aria-current=${(view.under ?? view.path) === each.path ? "page" : null}>
          <${Icon} path=${each.icon} />${each.title}${!each.path && open > 0 && html`<span class="count">${number(open)}</span>`}</a>`)}
      </nav>
      ${me.data && html`<div class="who"><span class="cut">${[me.data.name, me.data.role].filter(Boolean).join(", ")}</span>
        <button class="link" onClick=${() => leave()}>Log out</button></div>`}
    </aside>
    <header class="top"><${Search} /><a class="verdict ${tone}" href="#/" aria-label=${verdict}><i class="dot" /><span class="wide">${verdict}</span></a></header>
    <main ref=${main} tabindex="-1">
      ${status.error && status.data && html`<${Note} tone="bad"><strong><${Said} text=${status.error.message} /></strong> What is shown may be old. The page keeps trying.<//>`}
      ${stopped && view.path !== "" && html`<${Note}>${stopped === "cluster" ? "No coordinator answers" : "The program is not running"}, so this is read from its ${stopped === "database" ? "database" : "files"}. Start it to answer or decide.<//>`}
      ${origin && html`<${Note}>This is a fork of ${origin.cluster}, from its epoch ${origin.epoch}.<//>`}
      <${Loaded} from=${me.data && status.data ? { data: true } : { error: status.error ?? me.error }}>${() => html`
        <${Guarded} key=${place}><${view.View} ...${named} query=${query} /><//>`}<//>
    </main>
    <${Told} />
  </div>`;
}

function Login({ refusal, enter }) {
  // Only `cleancut ui` sends this response, and its link is the only way to log in.
  const byLink = useApi(v1("whoami"), { every: 0 }).error?.code === "no-login";
  function submit(event) {
    event.preventDefault();
    const given = event.target.token.value.trim();
    if (/^[\x21-\x7e]+$/.test(given)) logIn(given);
    enter(token() ? undefined : { message: "That is not a token." });
  }
  return html`<main class="login"><form class="card stack" onSubmit=${submit}>
    <img src="/web/icon.svg" alt="" /><h1>Log in to Cleancut</h1>
    ${refusal && html`<${Problem} error=${{ message: refusal.message }} />`}
    ${byLink ? html`<p class="dim">Open the link that <code>cleancut ui</code> printed last. Each link logs one browser in.</p>` : html`
      <label><span>Token</span><input name="token" type="password" autocomplete="off" required autofocus /></label>
      <button class="primary">Log in</button>
      <p class="dim small"><code>cleancut keys token viewer</code> prints a token with which you can look, and <code>operator</code> one with
        ${" "}which you can also decide. It is kept in this tab only.</p>`}
  </form></main>`;
}

function Page({ first }) {
  const [{ refusal }, setState] = useState({ refusal: first });
  useEvent("hashchange", async () => { const failed = await followAddress(); setState({ refusal: failed ?? refusal }); });
  const leave = (why) => { logIn(""); setState({ refusal: why }); };
  return token() ? html`<${Shell} key=${token()} leave=${leave} />` : html`<${Login} refusal=${refusal} enter=${(why) => setState({ refusal: why })} />`;
}

/** Trade the code in a link of `cleancut ui` for a key, and take it out of the address. Returns a refusal, if there is one. */
async function followAddress() {
  const [, code] = /^#login=(.*)/.exec(location.hash) ?? [];
  history.replaceState(null, "", code === undefined ? location.href.replace("#epoch/", "#/epochs/") : "#/");
  return code === undefined ? undefined : ask("/ui/login", { body: { code } }).then(({ key }) => logIn(key, { shared: true }), (error) => error);
}

render(html`<${Page} first=${await followAddress()} />`, document.getElementById("page"));
