/** Creates files to upload, and checks their downloads. */
import { type HttpApi, HttpError } from "./http_api.ts";
import type { Fact } from "./ledger.ts";

/** The files have about 100 KB, which is more than the proxy keeps in memory. */
const LINES = 10_000;

function createText(label: string): string {
  return Array.from({ length: LINES }, (_, line) => `${label} ${line}\n`).join("");
}

export function createUpload(label: string): Blob {
  return new Blob([createText(label)]);
}

export function describeUpload(path: string, label: string): Fact {
  return `${path} is the complete file ${label}`;
}

/** Returns a fact for each file that can be downloaded intact. */
export async function readUploads(api: HttpApi, paths: readonly string[]): Promise<Fact[]> {
  const facts = [];
  for (const path of paths) {
    const { text } = await api.send("GET", path).catch((error) => {
      if (error instanceof HttpError && error.response.status === 404) return error.response;
      throw error;
    });
    const [label = ""] = text.split(" ", 1);
    if (text === createText(label)) facts.push(describeUpload(path, label));
  }
  return facts;
}
