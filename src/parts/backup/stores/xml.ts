/** Parses the XML responses of S3 and WebDAV servers. Namespace prefixes are ignored. */
import type { XmlElement } from "@rgrove/parse-xml";
import { unlessFailing } from "../../../core/errors.ts";

const SNIFF_BYTES = 256;

/** Returns the root element, or undefined if the body is not well-formed XML with a root of that name. */
export async function parseResponse(body: Uint8Array | undefined, rootName: string): Promise<XmlElement | undefined> {
  const { parseXml, XmlError } = await import("@rgrove/parse-xml");
  const text = new TextDecoder().decode(body).trimStart();
  const root = unlessFailing(() => parseXml(text).root, (error) => error instanceof XmlError);
  return root && localName(root) === rootName ? root : undefined;
}

/** Returns the text of every element at a path of names below `parent`. */
export function textsAt(parent: XmlElement | undefined, ...path: readonly string[]): string[] {
  if (parent === undefined) return [];
  const [name, ...rest] = path;
  if (name === undefined) return [parent.text];
  return parent.children.flatMap((child) =>
    "children" in child && localName(child) === name ? textsAt(child, ...rest) : []
  );
}

/** Checks the body, because some storage servers label ordinary responses as text/html. */
export function isWebPage(body: Uint8Array): boolean {
  return /^\s*<(!doctype html|html)\b/i.test(new TextDecoder().decode(body.subarray(0, SNIFF_BYTES)));
}

function localName({ name }: XmlElement): string {
  return name.slice(name.indexOf(":") + 1);
}
