/** Defines the platforms that Marmot is built for, and the name of each platform in Deno, Bun and Go. */
import { arch, platform } from "node:process";

export type RuntimeName = "deno" | "bun";

export interface Target {
  readonly name: string;
  /** Undefined if Deno does not support the platform. */
  readonly deno?: string;
  readonly bun: string;
  readonly go: { readonly os: string; readonly arch: string };
  /** The platform and architecture as node:process reports them. */
  readonly platform: string;
  readonly arch: string;
  /** True if the target uses musl instead of glibc. */
  readonly musl?: boolean;
}

const LINUX_X64 = { platform: "linux", arch: "x64", go: { os: "linux", arch: "amd64" } } as const;
const LINUX_ARM64 = { platform: "linux", arch: "arm64", go: { os: "linux", arch: "arm64" } } as const;

export const TARGETS: readonly Target[] = [
  { name: "linux-x64", ...LINUX_X64, deno: "x86_64-unknown-linux-gnu", bun: "bun-linux-x64" },
  { name: "linux-arm64", ...LINUX_ARM64, deno: "aarch64-unknown-linux-gnu", bun: "bun-linux-arm64" },
  { name: "linux-x64-musl", ...LINUX_X64, bun: "bun-linux-x64-musl", musl: true },
  { name: "linux-arm64-musl", ...LINUX_ARM64, bun: "bun-linux-arm64-musl", musl: true },
  {
    name: "macos-x64",
    platform: "darwin",
    arch: "x64",
    go: { os: "darwin", arch: "amd64" },
    deno: "x86_64-apple-darwin",
    bun: "bun-darwin-x64",
  },
  {
    name: "macos-arm64",
    platform: "darwin",
    arch: "arm64",
    go: { os: "darwin", arch: "arm64" },
    deno: "aarch64-apple-darwin",
    bun: "bun-darwin-arm64",
  },
  {
    name: "windows-x64",
    platform: "win32",
    arch: "x64",
    go: { os: "windows", arch: "amd64" },
    deno: "x86_64-pc-windows-msvc",
    bun: "bun-windows-x64",
  },
];

/**
 * Finds a target by name, or the target for this machine if `name` is undefined.
 * @throws Error that lists the valid names.
 */
export function findTarget(name: string | undefined): Target {
  const found = TARGETS.find((target) => name === undefined ? isNative(target) : target.name === name);
  if (found !== undefined) return found;
  const names = TARGETS.map((target) => target.name).join(", ");
  throw new Error(
    `Cannot build for ${name ?? `${platform} ${arch}`}: unknown target. Use --target with one of ${names}.`,
  );
}

/** Returns true if this machine can run the target's executables. A musl target never counts as native. */
export function isNative(target: Target): boolean {
  return target.platform === platform && target.arch === arch && target.musl !== true;
}
