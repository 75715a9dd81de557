/**
 * Opens files on Windows as a virus scanner does, so that nobody can rename or delete them. `scanner.ts` opens all files
 * below its working directory again and again, and `scanner.ts FILE` keeps one open.
 *
 * It needs Deno, because the functions of node:fs always let others delete the file.
 */
import { Buffer } from "node:buffer";
import { readdirSync } from "node:fs";
import { join } from "node:path";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";

const [GENERIC_READ, SHARE_READ_WRITE, OPEN_EXISTING, INVALID_HANDLE] = [0x8000_0000, 3, 3, -1n];
const OPEN_MS = 300;
const CLOSED_MS = 100;

const { symbols: { CreateFileW, CloseHandle } } = Deno.dlopen("kernel32.dll", {
  CreateFileW: { parameters: ["buffer", "u32", "u32", "pointer", "u32", "u32", "pointer"], result: "i64" },
  CloseHandle: { parameters: ["i64"], result: "i32" },
});

function open(path: string): bigint {
  return CreateFileW(Buffer.from(`${path}\0`, "utf16le"), GENERIC_READ, SHARE_READ_WRITE, null, OPEN_EXISTING, 0, null);
}

function listFiles(folder: string): string[] {
  try {
    return readdirSync(folder, { withFileTypes: true })
      .flatMap((entry) => entry.isDirectory() ? listFiles(join(folder, entry.name)) : [join(folder, entry.name)]);
  } catch {
    // Marmot is removing the directory.
    return [];
  }
}

const [keptFile] = process.argv.slice(2);
for (;;) {
  const handles = (keptFile === undefined ? listFiles(".") : [keptFile]).map(open)
    .filter((handle) => handle !== INVALID_HANDLE);
  if (handles.length > 0) console.log("opened");
  do await sleep(OPEN_MS); while (keptFile !== undefined);
  for (const handle of handles) CloseHandle(handle);
  await sleep(CLOSED_MS);
}
