// @ts-check
/** Display of KV values, which can be arbitrary bytes: as text if possible, otherwise as a hex dump. */

const SHOWN_MAX = 4096;
const BYTES_A_LINE = 16;

/** @param {string | null} base64 */
export function bytesOf(base64) {
  return Uint8Array.from(atob(base64 ?? ""), (one) => one.charCodeAt(0));
}

/**
 * Decode the bytes for a textarea, which supports only LF line endings. `newline` is the line ending to restore on saving.
 * Return null if the bytes are binary or mix line endings, because editing would then alter them.
 * @param {Uint8Array} bytes
 */
export function textOf(bytes) {
  try {
    const stored = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
    const newline = stored.includes("\r\n") ? "\r\n" : "\n";
    const lines = stored.split(newline);
    return lines.some((line) => /[\0\r\n]/.test(line)) ? null : { text: lines.join("\n"), newline };
  } catch {
    return null;
  }
}

/** Return a hex dump of the first bytes. @param {Uint8Array} bytes */
export function dump(bytes) {
  const lines = [];
  for (let at = 0; at < Math.min(bytes.length, SHOWN_MAX); at += BYTES_A_LINE) {
    const line = [...bytes.slice(at, at + BYTES_A_LINE)];
    const hex = line.map((one) => one.toString(16).padStart(2, "0")).join(" ");
    const letters = line.map((one) => (one >= 0x20 && one < 0x7f ? String.fromCharCode(one) : "·")).join("");
    lines.push(`${at.toString(16).padStart(6, "0")}  ${hex.padEnd(3 * BYTES_A_LINE)} ${letters}`);
  }
  return lines.join("\n");
}
