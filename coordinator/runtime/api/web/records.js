// The records of sources, whose keys, values and headers the API gives as bytes.

const CONTROL_CHARACTER = /[\u0000-\u0008\u000b\u000c\u000e-\u001f]/;

function bytesOf(value) {
  if (typeof value?.hex === "string") {
    return Uint8Array.from(value.hex.match(/../g) ?? [], (pair) => parseInt(pair, 16));
  }
  return typeof value?.bytes === "string" ? Uint8Array.from(atob(value.bytes), (each) => each.charCodeAt(0)) : null;
}

/** Returns bytes as a string if they are UTF-8 text. Anything else, such as Avro, stays as it is. */
function asText(value) {
  const bytes = bytesOf(value);
  if (!bytes) {
    return value;
  }
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
    return CONTROL_CHARACTER.test(text) ? value : text;
  } catch {
    return value;
  }
}

const readableRecord = (record) => ({
  ...record,
  key: asText(record.key),
  value: asText(record.value),
  headers: Object.fromEntries(Object.entries(record.headers ?? {}).map(([name, value]) => [name, asText(value)])),
});

/** A message's body. In a message of a source's reader, the records are made readable. */
export function readableBody({ type, body }) {
  if (!type?.startsWith("source.")) {
    return body;
  }
  if (Array.isArray(body?.records)) {
    return { ...body, records: body.records.map(readableRecord) };
  }
  return body?.record ? { ...body, record: readableRecord(body.record) } : body;
}
