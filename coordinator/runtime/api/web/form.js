// A form for a JSON Schema. It builds JSON text directly, since JavaScript numbers would round the input.
import { known } from "./api.js";
import { Confirm, html, isOperator, Problem, useWork } from "./parts.js";
import { useId, useState } from "./vendor/hooks.js";
import { sentence } from "./words.js";

const DEPTH_MAX = 5;

/** The schema without references, with `nullable` in place of "or null", and with `kind`: the input that fits it. */
function resolved(given, root, depth = 0) {
  let schema = given ?? {};
  const options = schema.anyOf?.filter((each) => each.type !== "null");
  if (options?.length === 1) schema = { ...schema, ...options[0], nullable: schema.anyOf.length > 1 };
  if (schema.$ref) schema = { ...root.$defs?.[schema.$ref.split("/").pop()], ...schema };
  if ("const" in schema) schema = { ...schema, enum: [schema.const] };
  const simple = ["boolean", "integer", "number", "string"].includes(schema.type);
  if (schema.enum || (schema.type === "boolean" && (schema.nullable || !depth))) return { enum: [true, false], ...schema, kind: "choice" };
  if (schema.type === "string" && schema.format === "decimal") return { ...schema, kind: "decimal" };
  if (simple) return { ...schema, kind: schema.type };
  // A recursive type would expand forever.
  if (depth < DEPTH_MAX && schema.properties && !(schema.nullable && depth)) {
    const fields = Object.entries(schema.properties).map(([name, each]) =>
      [name, { ...resolved(each, root, depth + 1), optional: !schema.required?.includes(name) }]);
    return { ...schema, kind: "record", fields };
  }
  return depth < DEPTH_MAX && schema.items ? { ...schema, kind: "list", item: resolved(schema.items, root, depth + 1) } : { ...schema, kind: "json" };
}

/** An approval is yes, no, or a record with the reason of a refusal. */
export const isApproval = (schema) => schema?.anyOf?.length === 2 && schema.anyOf.some((each) => each.type === "boolean") && Boolean(schema.$defs?.Approval);

const wordFor = (choice) => choice === true ? "Yes" : choice === false ? "No" : String(choice);
const titled = (name) => sentence(name.replaceAll("_", " "));
const own = (record, name) => record && Object.hasOwn(record, name) ? record[name] : undefined;

/** JSON for what was entered; undefined if it is left to its default. */
function written(schema, value, name) {
  if (schema.kind === "record") {
    const parts = schema.fields.map(([key, each]) => [JSON.stringify(key), written(each, own(value, key), key)]);
    return `{${parts.filter(([, text]) => text !== undefined).map((pair) => pair.join(":"))}}`;
  }
  if (schema.kind === "boolean") return String(value ?? schema.default ?? false);
  if (value === undefined || value === "") {
    if (schema.optional && (value === undefined || schema.kind !== "string")) return undefined;
    return schema.nullable ? "null" : { string: '""', list: "[]" }[schema.kind] ?? "null";
  }
  if (schema.kind === "list") return `[${value.map((each, at) => written(schema.item, each, `${name} ${at + 1}`))}]`;
  if (schema.kind === "choice") return JSON.stringify(schema.enum[value]);
  if (schema.kind === "string") return JSON.stringify(schema.format === "date-time" ? new Date(value).toISOString() : value);
  if (schema.kind === "decimal") {
    // Commas are rejected, since 1,100 is ambiguous across locales.
    if (!/^[-+]?(\d+\.?\d*|\.\d+)(e[-+]?\d+)?$/i.test(value.trim())) throw new Error(`${titled(name)} must be a number such as 1.10.`);
    return JSON.stringify(value.trim());
  }
  if (schema.kind !== "json") return value.replace(/^(-?)0*(?=\d)/, "$1").replace(/^(-?)\./, "$10.");
  try { JSON.parse(value); } catch { throw new Error(`${titled(name)} must be JSON, such as "some text" in quotes, 12, true or null.`); }
  return value;
}

function Field({ name, schema, value, set }) {
  const label = html`<span>${titled(name)}${(schema.optional || schema.nullable) && schema.kind !== "boolean" && html` <span class="dim">optional</span>`}</span>`;
  if (schema.kind === "record") {
    return html`<fieldset aria-label=${name}>${schema.fields.map(([key, each]) => html`
      <${Field} key=${key} name=${key} schema=${each} value=${own(value, key)} set=${(part) => set({ ...value, [key]: part })} />`)}</fieldset>`;
  }
  if (schema.kind === "list") {
    const items = value ?? [];
    return html`<div class="list" role="group" aria-label=${name}>${label}
      ${items.map((each, at) => html`<div class="row bottom">
        <${Field} name="${name} ${at + 1}" schema=${schema.item} value=${each} set=${(part) => set(items.with(at, part))} />
        <button type="button" onClick=${() => set(items.toSpliced(at, 1))}>Remove</button></div>`)}
      <button type="button" onClick=${() => set([...items, undefined])}>Add</button></div>`;
  }
  if (schema.kind === "boolean") {
    return html`<label class="check"><input type="checkbox" checked=${value ?? schema.default} onChange=${(event) => set(event.target.checked)} />${label}</label>`;
  }
  const needed = !schema.optional && !schema.nullable, usual = schema.default ?? "";
  const common = { value: value ?? "", required: needed, onInput: (event) => set(event.target.value), placeholder: typeof usual === "object" ? "" : usual };
  const moment = { date: "date", "date-time": "datetime-local" }[schema.format];
  const input = {
    choice: () => html`<select ...${common}><option value="">${usual === "" ? "Choose…" : wordFor(usual)}</option>
      ${schema.enum.map((each, at) => html`<option value=${at}>${wordFor(each)}</option>`)}</select>`,
    string: () => moment ? html`<input type=${moment} ...${common} />` : html`<textarea rows="1" ...${common} required=${needed && !("optional" in schema)} maxlength=${schema.maxLength} />`,
    decimal: () => html`<input autocomplete="off" ...${common} />`,
    json: () => html`<textarea rows="1" class="mono" spellcheck=${false} ...${common} placeholder="JSON" />`,
  }[schema.kind] ?? (() => html`<input type="number" step=${schema.kind === "integer" ? 1 : "any"} min=${schema.minimum} max=${schema.maximum} ...${common} />`);
  return html`<label>${label}${input()}${schema.description && html`<span class="dim small">${schema.description}</span>`}</label>`;
}

/**
 * `confirms` and then `send` get the JSON. The first returns `{ asks, yes, says }` for a dialog, and the second what to tell.
 * A few choices are a button each. `beside` is another way out.
 */
export function Form({ schema: given, name, label, confirms, send, beside }) {
  const [value, setValue] = useState(), [{ json, wrong }, setEntered] = useState({}), [run, busy, refusal] = useWork(), id = useId();
  if (!isOperator() || known.status.stopped) return null;
  const approval = isApproval(given);
  const schema = resolved(approval ? { type: "boolean" } : given, given ?? {});
  const chosen = (choice) => approval && !choice && value?.trim() ? { approved: false, reason: value.trim() } : choice;
  const buttons = schema.kind === "choice" && schema.enum.length <= 4 && !schema.nullable && !label;
  function submit(event) {
    event.preventDefault();
    try { setEntered({ json: written(schema, value, name) }); } catch (thrown) { setEntered({ wrong: thrown }); }
  }
  // An error also closes the dialog, so that it appears next to the field to correct.
  const error = wrong ?? refusal, dialog = json && confirms(json), sent = () => run(() => send(json)).then(() => true);
  return html`<div class="answer">
    <form id=${id} onSubmit=${submit} hidden=${buttons || given?.type === "null"}>
      ${!buttons && given?.type !== "null" && html`<${Field} name=${name} schema=${schema} value=${value} set=${setValue} />`}
    </form>
    ${approval && html`<${Field} name="reason for a no" schema=${{ kind: "string", optional: true }} value=${value} set=${setValue} />`}
    ${error && html`<${Problem} error=${error} />`}
    <div class="row">
      ${buttons ? schema.enum.map((each) => html`<button type="button" class=${each === true ? "primary" : ""} aria-busy=${busy}
        onClick=${(event) => event.detail > 1 || setEntered({ json: JSON.stringify(chosen(each)) })}>${wordFor(each)}</button>`)
    : html`<button form=${id} class="primary" aria-busy=${busy}>${label ?? "Answer"}</button>`}
      ${beside}
    </div>
    ${dialog && html`<${Confirm} asks=${dialog.asks} yes=${dialog.yes} busy=${busy} does=${sent} closed=${() => setEntered({})}>${dialog.says}<//>`}
  </div>`;
}
