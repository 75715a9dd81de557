/** Names this release and the previous one, and compares versions. */

/** The version of this Marmot release. */
export const VERSION = "0.14.0";

/** The oldest release that can run beside this one. */
export const PREVIOUS_RELEASE = "0.13.0";

/** Compares versions such as "2.14.10" by their numbers. A missing part counts as 0, and a suffix is ignored. */
export function isVersionAtLeast(version: string, minimum: string): boolean {
  const parse = (text: string) => text.split(".").map((part) => parseInt(part, 10));
  const parts = parse(version);
  const difference = parse(minimum).map((least, index) => (parts[index] ?? 0) - least).find((one) => one !== 0);
  return difference === undefined || difference > 0;
}
