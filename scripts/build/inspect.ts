/** Checks an executable's target platform and embedded nats-server without running it, so cross builds work too. */
import { Buffer } from "node:buffer";
import type { Target } from "./targets.ts";

/** The architecture codes of each format: e_machine in ELF, cputype in Mach-O and Machine in PE. */
const MACHINES = {
  elf: { x64: 0x3e, arm64: 0xb7 },
  macho: { x64: 0x01000007, arm64: 0x0100000c },
  pe: { x64: 0x8664, arm64: 0xaa64 },
} as const;
const FORMATS: Readonly<Record<string, keyof typeof MACHINES>> = { linux: "elf", darwin: "macho", win32: "pe" };
/** The offset of the DOS header field that points to the PE header. */
const PE_HEADER_OFFSET = 0x3c;
/** The ELF64 offsets of e_phoff and e_phentsize (which e_phnum follows), and the PT_INTERP segment type. */
const ELF_PROGRAM_HEADERS_OFFSET = 0x20;
const ELF_HEADER_SIZE_OFFSET = 0x36;
const ELF_INTERPRETER = 3;

/**
 * Validates a built executable.
 * @throws Error if it is not built for `target`, or does not embed this nats-server and its digest.
 */
export function checkExecutable(
  program: Uint8Array,
  target: Target,
  natsServer: Uint8Array,
  record: { readonly sha256: string },
): void {
  const bytes = Buffer.from(program.buffer, program.byteOffset, program.length);
  const problem = findPlatformMismatch(bytes, target) ?? findMissingContent(bytes, natsServer, record.sha256);
  if (problem !== undefined) throw new Error(`Cannot use the executable built for ${target.name}: ${problem}.`);
}

function findPlatformMismatch(bytes: Buffer, target: Target): string | undefined {
  const format = FORMATS[target.platform];
  const found = readMachineType(bytes);
  const wanted = format === undefined ? undefined : MACHINES[format][target.arch === "arm64" ? "arm64" : "x64"];
  if (found?.format !== format || found?.machine !== wanted) {
    return `it is ${
      found === undefined ? "not an executable" : `${found.format} for machine 0x${found.machine.toString(16)}`
    }`;
  }
  if (format !== "elf") return undefined;
  const loader = readElfLoader(bytes);
  const musl = loader.includes("ld-musl-");
  return musl === (target.musl === true) ? undefined : `its loader is ${loader}`;
}

function readMachineType(bytes: Buffer): { format: keyof typeof MACHINES; machine: number } | undefined {
  const magic = bytes.readUInt32LE(0);
  if (magic === 0x464c457f) return { format: "elf", machine: bytes.readUInt16LE(0x12) };
  if (magic === 0xfeedfacf) return { format: "macho", machine: bytes.readUInt32LE(4) };
  if ((magic & 0xffff) !== 0x5a4d) return undefined;
  const header = bytes.readUInt32LE(PE_HEADER_OFFSET);
  return { format: "pe", machine: bytes.readUInt16LE(header + 4) };
}

/** Returns the path of the dynamic loader, for example /lib64/ld-linux-x86-64.so.2. */
function readElfLoader(bytes: Buffer): string {
  const start = Number(bytes.readBigUInt64LE(ELF_PROGRAM_HEADERS_OFFSET));
  const size = bytes.readUInt16LE(ELF_HEADER_SIZE_OFFSET);
  const count = bytes.readUInt16LE(ELF_HEADER_SIZE_OFFSET + 2);
  for (let at = start; at < start + size * count; at += size) {
    if (bytes.readUInt32LE(at) !== ELF_INTERPRETER) continue;
    const offset = Number(bytes.readBigUInt64LE(at + 8));
    const length = Number(bytes.readBigUInt64LE(at + 32));
    return bytes.toString("latin1", offset, offset + length - 1);
  }
  return "none";
}

function findMissingContent(bytes: Buffer, natsServer: Uint8Array, sha256: string): string | undefined {
  if (!bytes.includes(natsServer)) return "it does not contain the complete nats-server";
  return bytes.includes(sha256) ? undefined : "it does not contain the digest of its nats-server";
}
