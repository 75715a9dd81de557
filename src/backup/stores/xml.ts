/** The little that is read of servers' XML. */

const ENTITIES: Readonly<Record<string, string>> = { lt: "<", gt: ">", quot: '"', apos: "'", amp: "&" };

/** The texts of all elements of a name, whatever its namespace is called. */
export function elements(xml: string, name: string): string[] {
  const element = new RegExp(`<((?:[\\w.-]+:)?${name})(?:\\s[^>]*)?>([^<]*)</\\1\\s*>`, "g");
  return [...xml.matchAll(element)].map(([, , text]) => unescaped(text!));
}

function unescaped(text: string): string {
  return text.replace(/&(?:#(\d+)|#x([0-9a-f]+)|(\w+));/gi, (whole, decimal, hexadecimal, name) => {
    if (name !== undefined) return ENTITIES[name] ?? whole;
    return String.fromCodePoint(decimal === undefined ? parseInt(hexadecimal, 16) : Number(decimal));
  });
}
