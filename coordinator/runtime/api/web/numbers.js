// Reads and writes the application's numbers without changing them. JavaScript's own have only 53 bits.

/** A number that a JavaScript number would round. It prints as its digits, and is only rounded in arithmetic. */
export class ExactNumber {
  constructor(digits) {
    this.digits = digits;
  }

  toString() {
    return this.digits;
  }

  valueOf() {
    return Number(this.digits);
  }
}

const NUMBER = /^([-+]?)(?=\.?\d)(\d*)(?:\.(\d*))?(?:e([-+]?\d+))?$/i;
const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.e+-]*/gi;
/** Any number without such a run has at most 15 digits and a small exponent, and so is exact. */
const MAY_BE_ROUNDED = /\d[\d.]{15}|\de[-+]?\d{3}/i;
/** Random, so that no text of the application can pass for a number. */
const MARK = `number-${crypto.getRandomValues(new BigUint64Array(1))[0]}:`;

export const isNumeral = (text) => NUMBER.test(text);

/** The significant digits and the exponent, which all spellings of a number share. */
function canonical(text) {
  const [, , whole = "", fraction = "", exponent = 0] = NUMBER.exec(text) ?? [];
  const [, zeros, digits] = /^(0*)((?:\d*[1-9])?)/.exec(whole + fraction);
  return digits && `${digits}e${Number(exponent) + whole.length - zeros.length}`;
}

const isRounded = (token) => isNumeral(token) && canonical(token) !== canonical(String(Number(token)));

/** As `JSON.parse`, but a number that it would round becomes an `ExactNumber`. */
export function parseJson(text) {
  const parsed = JSON.parse(text);
  if (!MAY_BE_ROUNDED.test(text)) {
    return parsed;
  }
  const marked = text.replace(STRING_OR_NUMBER, (token) => (isRounded(token) ? `"${MARK}${token}"` : token));
  const revive = (_, value) =>
    typeof value === "string" && value.startsWith(MARK) ? new ExactNumber(value.slice(MARK.length)) : value;
  return marked === text ? parsed : JSON.parse(marked, revive);
}

/** As `JSON.stringify`, for a value that may hold an `ExactNumber`. */
export function jsonText(value) {
  const marked = JSON.stringify(value, (_, item) => (item instanceof ExactNumber ? MARK + item.digits : item));
  return marked?.includes(MARK) ? marked.replace(new RegExp(`"${MARK}([^"]*)"`, "g"), "$1") : marked;
}

/**
 * Returns a typed number as JSON, with all its digits, or null if it is none. Commas and spaces are not guessed at,
 * since 1,100 is 1.1 in some countries. For the same reason 1.000 is no whole number.
 */
export function typedNumber(text, { whole = false } = {}) {
  const [matched, sign, integer, fraction, exponent] = NUMBER.exec(text.trim()) ?? [];
  if (!matched || (whole && (fraction !== undefined || exponent))) {
    return null;
  }
  const digits = integer.replace(/^0+/, "") || "0";
  return `${sign === "-" ? "-" : ""}${digits}${fraction ? `.${fraction}` : ""}${exponent ? `e${exponent}` : ""}`;
}
