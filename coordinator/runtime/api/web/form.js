// A form for a JSON Schema. It builds JSON text directly, since JavaScript numbers would round the input.
import { appState } from "./api.js";
import { capitalize } from "./format.js";
import { jsonText, typedNumber } from "./numbers.js";
import { ConfirmDialog, ErrorNote, html, isOperator, useAction } from "./parts.js";
import { isScalar } from "./tree.js";
import { useId, useState } from "./vendor/hooks.js";

const DEPTH_MAX = 5;

/** Resolves references, turns "or null" into `nullable`, and adds `kind`: the type of input to render. */
function normalizeSchema(rawSchema, root, depth = 0) {
  let schema = rawSchema ?? {};
  const options = schema.anyOf?.filter((option) => option.type !== "null");
  if (options?.length === 1) {
    schema = { ...schema, ...options[0], nullable: schema.anyOf.length > 1 };
  }
  if (schema.$ref) {
    schema = { ...root.$defs?.[schema.$ref.split("/").pop()], ...schema };
  }
  if ("const" in schema) {
    schema = { ...schema, enum: [schema.const] };
  }
  const simple = ["boolean", "integer", "number", "string"].includes(schema.type);
  // A checkbox cannot be left out, so it would override a default that the schema does not state.
  const mayBeEmpty = schema.nullable || (schema.optional && !("default" in schema));
  if (schema.enum || (schema.type === "boolean" && (mayBeEmpty || !depth))) {
    return { enum: [true, false], ...schema, kind: "choice" };
  }
  if (schema.type === "string" && schema.format === "decimal") {
    return { ...schema, kind: "decimal" };
  }
  if (simple) {
    return { ...schema, kind: schema.type };
  }
  // A recursive type would expand forever.
  if (depth < DEPTH_MAX && schema.properties && !(schema.nullable && depth)) {
    const fields = Object.entries(schema.properties).map(([name, property]) => [
      name,
      normalizeSchema({ ...property, optional: !schema.required?.includes(name) }, root, depth + 1),
    ]);
    return { ...schema, kind: "record", fields };
  }
  return depth < DEPTH_MAX && schema.items
    ? { ...schema, kind: "list", item: normalizeSchema(schema.items, root, depth + 1) }
    : { ...schema, kind: "json" };
}

/** An approval is yes, no, or a record with the reason of a refusal. */
export const isApproval = (schema) =>
  schema?.anyOf?.length === 2 &&
  schema.anyOf.some((option) => option.type === "boolean") &&
  Boolean(schema.$defs?.Approval);

function choiceLabel(choice) {
  if (typeof choice !== "boolean") {
    return String(choice);
  }
  return choice ? "Yes" : "No";
}

const fieldLabel = (name) => capitalize(name.replaceAll("_", " "));
const ownProperty = (record, name) => (record && Object.hasOwn(record, name) ? record[name] : undefined);

function numberJson({ kind, minimum = -Infinity, maximum = Infinity }, text, label) {
  const digits = typedNumber(text, { whole: kind === "integer" });
  if (digits === null) {
    const example = kind === "integer" ? "a whole number such as 1250" : "a number such as 1.10";
    throw new Error(`${label} must be ${example}. Leave out commas and other separators.`);
  }
  // This comparison rounds, so a number that is very close to a limit is left to the server.
  if (Number(digits) < minimum || Number(digits) > maximum) {
    throw new Error(`${label} must be ${Number(digits) < minimum ? `at least ${minimum}` : `at most ${maximum}`}.`);
  }
  return kind === "decimal" ? `"${digits}"` : digits;
}

/** Returns the JSON text for an entered value, or undefined if the default applies. */
function toJson(schema, value, name) {
  if (schema.kind === "record") {
    if (schema.optional && value === undefined) {
      return undefined;
    }
    const parts = schema.fields.map(([key, field]) => [
      JSON.stringify(key),
      toJson(field, ownProperty(value, key), key),
    ]);
    return `{${parts.filter(([, text]) => text !== undefined).map((pair) => pair.join(":"))}}`;
  }
  if (schema.kind === "boolean") {
    return String(value ?? schema.default ?? false);
  }
  if (value === undefined || value === "") {
    if (schema.optional && (value === undefined || schema.kind !== "string")) {
      return undefined;
    }
    return schema.nullable ? "null" : ({ string: '""', list: "[]" }[schema.kind] ?? "null");
  }
  if (schema.kind === "list") {
    return `[${value.map((item, index) => toJson(schema.item, item, `${name} ${index + 1}`))}]`;
  }
  if (schema.kind === "choice") {
    return jsonText(schema.enum[value]);
  }
  if (schema.kind === "string") {
    return JSON.stringify(schema.format === "date-time" ? new Date(value).toISOString() : value);
  }
  if (schema.kind !== "json") {
    return numberJson(schema, value, fieldLabel(name));
  }
  try {
    JSON.parse(value);
  } catch {
    throw new Error(`${fieldLabel(name)} must be JSON, such as "some text" in quotes, 12, true or null.`);
  }
  return value;
}

function Field({ name, schema, value, set }) {
  const label = html`
    <span>
      ${fieldLabel(name)}
      ${(schema.optional || schema.nullable) && schema.kind !== "boolean" && html` <span class="dim">optional</span>`}
    </span>
  `;
  if (schema.kind === "record") {
    return html`
      <fieldset aria-label=${name}>
        ${schema.fields.map(
          ([key, field]) => html`
            <${Field}
              key=${key}
              name=${key}
              schema=${field}
              value=${ownProperty(value, key)}
              set=${(part) => set({ ...value, [key]: part })}
            />
          `,
        )}
      </fieldset>
    `;
  }
  if (schema.kind === "list") {
    const items = value ?? [];
    return html`
      <div class="list" role="group" aria-label=${name}>
        ${label}
        ${items.map(
          (item, index) => html`
            <div class="row bottom">
              <${Field}
                name="${name} ${index + 1}"
                schema=${schema.item}
                value=${item}
                set=${(part) => set(items.with(index, part))}
              />
              <button type="button" onClick=${() => set(items.toSpliced(index, 1))}>Remove</button>
            </div>
          `,
        )}
        <button type="button" onClick=${() => set([...items, undefined])}>Add</button>
      </div>
    `;
  }
  if (schema.kind === "boolean") {
    return html`
      <label class="check">
        <input type="checkbox" checked=${value ?? schema.default} onChange=${(event) => set(event.target.checked)} />
        ${label}
      </label>
    `;
  }
  const isRequired = !schema.optional && !schema.nullable;
  const defaultValue = schema.default ?? "";
  const common = {
    value: value ?? "",
    required: isRequired,
    onInput: (event) => set(event.target.value),
    placeholder: isScalar(defaultValue) ? String(defaultValue) : "",
  };
  const dateInputType = { date: "date", "date-time": "datetime-local" }[schema.format];
  const input =
    {
      choice: () => html`
        <select ...${common}>
          <option value="">${defaultValue === "" ? "Choose…" : choiceLabel(defaultValue)}</option>
          ${schema.enum.map((choice, index) => html`<option value=${index}>${choiceLabel(choice)}</option>`)}
        </select>
      `,
      string: () =>
        dateInputType
          ? html`<input type=${dateInputType} ...${common} />`
          : html`
              <textarea
                rows="1"
                ...${common}
                required=${isRequired && !("optional" in schema)}
                maxlength=${schema.maxLength}
              />
            `,
      json: () => html`<textarea rows="1" class="mono" spellcheck=${false} ...${common} placeholder="JSON" />`,
    }[schema.kind] ??
    // An input of type "number" drops the comma of 12,50 as it is typed, and changes its value on a scroll.
    (() => html`<input autocomplete="off" ...${common} />`);
  return html`
    <label>${label}${input()}${schema.description && html`<span class="dim small">${schema.description}</span>`}</label>
  `;
}

/**
 * A form for operators. `confirmation` receives the JSON text and returns `{ prompt, confirmLabel, content }` for a
 * dialog. Once confirmed, `send` receives the JSON text and returns a message to show.
 * Up to four choices are rendered as buttons. `alternative` is an extra button next to them.
 */
export function Form({ schema: rawSchema, name, label, confirmation, send, alternative }) {
  const [value, setValue] = useState();
  const [{ json, inputError }, setEntered] = useState({});
  const [run, busy, requestError] = useAction();
  const id = useId();
  if (!isOperator() || appState.status.stopped) {
    return null;
  }
  const approval = isApproval(rawSchema);
  const schema = normalizeSchema(approval ? { type: "boolean" } : rawSchema, rawSchema ?? {});
  const answerFor = (choice) =>
    approval && !choice && value?.trim() ? { approved: false, reason: value.trim() } : choice;
  const usesButtons = schema.kind === "choice" && schema.enum.length <= 4 && !schema.nullable && !label;
  function submit(event) {
    event.preventDefault();
    try {
      setEntered({ json: toJson(schema, value, name) });
    } catch (thrown) {
      setEntered({ inputError: thrown });
    }
  }
  // An error also closes the dialog, so that it appears next to the field to correct.
  const error = inputError ?? requestError;
  const dialog = json && confirmation(json);
  const sendAndClose = () => run(() => send(json)).then(() => true);
  return html`
    <div class="answer">
      <form id=${id} onSubmit=${submit} hidden=${usesButtons || rawSchema?.type === "null"}>
        ${!usesButtons && rawSchema?.type !== "null" && html`
          <${Field} name=${name} schema=${schema} value=${value} set=${setValue} />
        `}
      </form>
      ${approval && html`
        <${Field} name="reason for a no" schema=${{ kind: "string", optional: true }} value=${value} set=${setValue} />
      `}
      ${error && html`<${ErrorNote} error=${error} />`}
      <div class="row">
        ${usesButtons
          ? schema.enum.map(
              (choice) => html`
                <button
                  type="button"
                  class=${choice === true ? "primary" : ""}
                  aria-busy=${busy}
                  onClick=${(event) => event.detail > 1 || setEntered({ json: jsonText(answerFor(choice)) })}
                >
                  ${choiceLabel(choice)}
                </button>
              `,
            )
          : html`<button form=${id} class="primary" aria-busy=${busy}>${label ?? "Answer"}</button>`}
        ${alternative}
      </div>
      ${dialog && html`
        <${ConfirmDialog}
          prompt=${dialog.prompt}
          confirmLabel=${dialog.confirmLabel}
          busy=${busy}
          action=${sendAndClose}
          onClose=${() => setEntered({})}
        >
          ${dialog.content}
        <//>
      `}
    </div>
  `;
}
