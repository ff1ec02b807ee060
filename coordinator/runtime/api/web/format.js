// Formats numbers, times and text for display.

const missing = (value) => value === null || value === undefined;

/** Groups the digits of a number, or of a decimal that is given as text. No digit is dropped. */
export const formatNumber = (value) =>
  String(value).replace(/^(-?)(\d{4,})/, (_, sign, whole) => sign + BigInt(whole).toLocaleString("en-US"));

/** For a float that is a sum, such as a cost. Past 15 digits it has only the noise of binary addition. */
export const formatSum = (value) => formatNumber(Number.isInteger(+value) ? value : +(+value).toPrecision(15));
export const plural = (count, word, many = `${word}s`) => `${formatNumber(count)} ${count === 1 ? word : many}`;

/** Capitalizes the text, unless it starts with an id such as claim/4711. */
export const capitalize = (text) => (/^\S*[/_(]/.test(text) ? text : text.charAt(0).toUpperCase() + text.slice(1));

/** Extracts the text of a Python string literal, which may be truncated. */
export function unquoted(literal) {
  const [, , text] = /^\(?(['"])((?:\\.|(?!\1)[^\\])*)(?:\1,?\)?)?$/s.exec(literal) ?? [];
  return text?.replace(/\\([nt'"\\])/g, (_, escaped) => ({ n: "\n", t: "\t" })[escaped] ?? escaped) ?? literal;
}

/** Parenthesizes a step's arguments, which the API may give as a Python tuple. */
export const formatArguments = (text) => (text.startsWith("(") ? text.replace(/,\)$/, ")") : `(${text})`);

/** Rewrites a tool approval request as a question. It may be truncated, so it cannot be parsed as JSON. */
export const questionText = (text) =>
  text.replace(/^\{["']?tool["']?: ?["']([\w.-]+)["'], ?["']?arguments["']?: ?(.*?)\}?$/s, "May it call $1 with $2?");

/** Names a task by its first message. The type of a workflow's start is its kind, which its id already has. */
export const taskTitle = ({ type, agent }) => (agent.startsWith(`${type}/`) ? agent : `${type} to ${agent}`);

export const formatList = (names, limit = 6) =>
  names.slice(0, limit).join(", ") + (names.length > limit ? ` and ${names.length - limit} more` : "");

const SECOND = { ms: 1000, symbol: "s" };
const MINUTE = { ms: 60_000, symbol: "min" };
const HOUR = { ms: 3_600_000, symbol: "h" };
const DAY = { ms: 86_400_000, symbol: "d" };

function inTwoUnits(ms, large, small) {
  const rest = Math.floor((ms % large.ms) / small.ms);
  return `${Math.floor(ms / large.ms)} ${large.symbol}${rest ? ` ${rest} ${small.symbol}` : ""}`;
}

export function formatDuration(ms) {
  if (missing(ms)) {
    return "";
  }
  if (ms > 0 && ms < 0.1) {
    return "< 0.1 ms";
  }
  if (ms < 10 && ms % 1) {
    return `${ms.toFixed(1)} ms`;
  }
  if (ms < 1000) {
    return `${Math.round(ms)} ms`;
  }
  if (ms < 60_000) {
    return `${+(ms / 1000).toFixed(1)} s`;
  }
  if (ms < HOUR.ms) {
    return inTwoUnits(ms, MINUTE, SECOND);
  }
  return ms < DAY.ms ? inTwoUnits(ms, HOUR, MINUTE) : inTwoUnits(ms, DAY, HOUR);
}

export function formatBytes(bytes) {
  if (missing(bytes)) {
    return "";
  }
  const power = Math.min(4, Math.floor(Math.log10(Math.max(1, bytes)) / 3));
  return power ? `${(bytes / 1000 ** power).toFixed(1)} ${" kMGT"[power]}B` : `${bytes} B`;
}

/** Formats a time in the local time zone, with the date unless it is today. */
export function formatTime(ms) {
  const date = new Date(ms);
  const time = date.toLocaleTimeString("en-GB");
  return date.toDateString() === new Date().toDateString()
    ? time
    : `${date.toLocaleDateString("en-GB", { dateStyle: "medium" })}, ${time}`;
}

export function formatAge(ms) {
  const elapsed = Date.now() - ms;
  return elapsed < 2000
    ? "just now"
    : `${formatDuration(Math.round(elapsed / 1000) * 1000)
        .split(" ")
        .slice(0, 2)
        .join(" ")} ago`;
}

export function formatUsage({ input_tokens: read = 0, output_tokens: written = 0, cost = 0, model = "" } = {}) {
  return [
    model,
    read + written && `${formatNumber(read)} in, ${formatNumber(written)} out`,
    cost && `cost ${formatSum(cost)}`,
  ]
    .filter(Boolean)
    .join(" · ");
}

/** Quotes text as one shell argument. */
export const shellQuote = (text) => (/^[\w./=-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`);
