// Converts keys and values between bytes, text, hex and URLs, without loss.

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** @param {string} text */
export const fromText = (text) => encoder.encode(text);

/**
 * Returns null if the bytes are not UTF-8.
 * @param {Bytes} bytes
 */
export function toText(bytes) {
  try {
    return decoder.decode(bytes);
  } catch {
    return null;
  }
}

/** @param {string} binary one character for each byte */
const fromBinary = (binary) => Uint8Array.from(binary, (char) => char.charCodeAt(0));

/**
 * Decodes a pair of JSON properties, of which one is set.
 * @param {string | undefined} text
 * @param {string | undefined} base64
 */
export const bytesOf = (text, base64) => (base64 ? fromBinary(atob(base64)) : fromText(text ?? ""));

/** @param {Bytes} bytes */
export const toBase64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));

/** @param {Pair} pair */
export const keyOf = (pair) => bytesOf(pair.key, pair.key_base64);

/** @param {Pair} pair */
export const valueOf = (pair) => bytesOf(pair.value, pair.value_base64);

/** @param {number} byte */
const digits = (byte) => byte.toString(16).padStart(2, "0");

/** @param {Bytes} bytes */
export const toHex = (bytes) => Array.from(bytes, digits).join(" ");

/** @param {string} text pairs of hex digits, with any white space */
export function fromHex(text) {
  const compact = text.replace(/\s/g, "");
  if (/[^0-9a-f]/i.test(compact) || compact.length % 2 === 1) {
    throw new Error("This is not hex. Enter two digits for each byte, such as 48 69.");
  }
  return Uint8Array.from(compact.match(/../g) ?? [], (pair) => parseInt(pair, 16));
}

/** @param {Bytes} bytes */
export const toUrl = (bytes) =>
  Array.from(bytes, (byte) => (/[\w.~-]/.test(String.fromCharCode(byte)) ? String.fromCharCode(byte) : `%${digits(byte)}`)).join("");

/**
 * Reads a parameter of the page's URL. URLSearchParams would replace bytes that are not UTF-8.
 * @param {string} name
 */
export function fromQuery(name) {
  const part = location.search.slice(1).split("&").find((it) => it.startsWith(`${name}=`));
  const text = (part ?? "").slice(name.length + 1).replaceAll("+", " ");
  return fromBinary(text.replace(/%([0-9a-f]{2})/gi, (_, pair) => String.fromCharCode(parseInt(pair, 16))));
}

/**
 * One line of text, with binary data and invisible characters escaped, so that one key cannot pose as another.
 * @param {Bytes} bytes
 */
export function label(bytes) {
  const text = toText(bytes);
  if (text !== null) return text.replace(/[\p{Cc}\p{Cf}]|[^\S ]|^ | $/gu, (char) => `\\u{${char.codePointAt(0)?.toString(16)}}`);
  return Array.from(bytes, (byte) => (byte >= 0x20 && byte < 0x7f ? String.fromCharCode(byte) : `\\x${digits(byte)}`)).join("");
}

/**
 * The label of at most `limit` bytes.
 * @param {Bytes} bytes
 * @param {number} limit
 */
export function shortLabel(bytes, limit) {
  if (bytes.length <= limit) return label(bytes);
  // Does not split a UTF-8 character.
  let end = limit;
  while (end > limit - 3 && (bytes[end] & 0xc0) === 0x80) end--;
  return `${label(bytes.subarray(0, end))}…`;
}
