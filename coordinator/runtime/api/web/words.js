// Formats numbers, times and text for display.

const missing = (value) => value === null || value === undefined;

export const number = (value) => value.toLocaleString("en-US");
export const plural = (count, word, many = `${word}s`) => `${number(count)} ${count === 1 ? word : many}`;
/** Capitalizes the text, unless it starts with an id such as claim/4711. */
export const sentence = (text) => /^\S*[/_(]/.test(text) ? text : text.charAt(0).toUpperCase() + text.slice(1);
/** Extracts the text of a Python string literal, which may be truncated. */
export function unquoted(literal) {
  const [, , text] = /^\(?(['"])((?:\\.|(?!\1)[^\\])*)(?:\1,?\)?)?$/s.exec(literal) ?? [];
  return text?.replace(/\\([nt'"\\])/g, (_, each) => ({ n: "\n", t: "\t" })[each] ?? each) ?? literal;
}
/** The arguments of a step, which the API may give as a tuple of Python. */
export const inBrackets = (text) => text.startsWith("(") ? text.replace(/,\)$/, ")") : `(${text})`;
/** The text of a question. An adapter's approval is data, of which a record may have only the beginning. */
export const asking = (text) => text.replace(/^\{["']?tool["']?: ?["']([\w.-]+)["'], ?["']?arguments["']?: ?(.*?)\}?$/s, "May it call $1 with $2?");
export const listed = (names, most = 6) => names.slice(0, most).join(", ") + (names.length > most ? ` and ${names.length - most} more` : "");

export function span(ms) {
  if (missing(ms)) return "";
  if (ms > 0 && ms < 0.1) return "< 0.1 ms";
  if (ms < 10 && ms % 1) return `${ms.toFixed(1)} ms`;
  if (ms < 1000) return `${Math.round(ms)} ms`;
  if (ms < 60_000) return `${+(ms / 1000).toFixed(1)} s`;
  const [large, small] = ms < 3_600_000 ? [[60_000, "min"], [1000, "s"]]
    : ms < 86_400_000 ? [[3_600_000, "h"], [60_000, "min"]] : [[86_400_000, "d"], [3_600_000, "h"]];
  const rest = Math.floor((ms % large[0]) / small[0]);
  return `${Math.floor(ms / large[0])} ${large[1]}${rest ? ` ${rest} ${small[1]}` : ""}`;
}

export function size(bytes) {
  if (missing(bytes)) return "";
  const power = Math.min(4, Math.floor(Math.log10(Math.max(1, bytes)) / 3));
  return power ? `${(bytes / 1000 ** power).toFixed(1)} ${" kMGT"[power]}B` : `${bytes} B`;
}

/** Formats a time in the local time zone, with the date unless it is today. */
export function clock(ms) {
  const at = new Date(ms), time = at.toLocaleTimeString("en-GB");
  return at.toDateString() === new Date().toDateString() ? time : `${at.toLocaleDateString("en-GB", { dateStyle: "medium" })}, ${time}`;
}

export function ago(ms) {
  const passed = Date.now() - ms;
  return passed < 2000 ? "just now" : `${span(Math.round(passed / 1000) * 1000).split(" ").slice(0, 2).join(" ")} ago`;
}

export function usage({ input_tokens: read = 0, output_tokens: written = 0, cost = 0, model = "" } = {}) {
  return [model, read + written && `${number(read)} in, ${number(written)} out`, cost && `cost ${+cost.toPrecision(4)}`].filter(Boolean).join(" · ");
}

/** Quotes text as one shell argument. */
export const quoted = (text) => /^[\w./=-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
