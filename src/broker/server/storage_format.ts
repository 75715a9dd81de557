/** Restricts direct access to nats-server's private storage format to the tested release series. */
import { EXIT, MarmotError } from "../../core/errors.ts";

/** Add a series only after the store integrity and takeover tests have passed with it. */
const TESTED_SERIES = ["2.14"];

/**
 * Returns true if Marmot can read and rewrite the store directly.
 * @param version of the server that last ran on the store; undefined if an older Marmot did not record it
 */
export function isStorageFormatSupported(version: string | undefined): boolean {
  return version === undefined || TESTED_SERIES.some((series) => version.startsWith(`${series}.`));
}

/** @throws MarmotError (refused) if a takeover would have to rewrite a store of an untested format */
export function requireRewritableStore(version: string | undefined): void {
  if (isStorageFormatSupported(version)) return;
  throw new MarmotError(
    `Cannot take over the cluster: the broker's store was written by nats-server ${version}, and Marmot can only ` +
      `rewrite the format of ${TESTED_SERIES.join(" or ")}. Back up the data directory, start this node once with ` +
      "that version (--nats-server PATH), stop it and try again.",
    EXIT.refused,
  );
}
