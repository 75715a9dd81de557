/** Looks at the streams from time to time: how far they go, and whether one is nearly as large as it may be. */
import type { ChangeStream, StreamState } from "../../core/change_stream_interface.ts";
import type { Problems } from "../../core/problems.ts";
import type { Runtime } from "../../core/runtime_interface.ts";

/** The stream's size is compared with its limit this often, ms */
const CHECK_MS = 60_000;
const WARNING_SHARE = 0.8;
const NEARLY_FULL =
  "its oldest messages will be dropped, and a node that has not read them must be cloned anew: see --retention-bytes and the free disk space";

/**
 * Warns of a stream that is nearly full: its oldest messages will go. Runs until aborted.
 * @param states gets what each stream said last
 */
export async function watchSizes(
  streams: readonly ChangeStream[],
  states: Map<ChangeStream, StreamState>,
  { clock, log }: Runtime,
  problems: Problems,
  signal: AbortSignal,
): Promise<void> {
  while (!signal.aborted) {
    for (const stream of streams) {
      const says = "stream is nearly full";
      const cause = problems.cause({ subject: "shard", name: stream.name, says, level: "warn", warnsOnly: true });
      try {
        const state = await stream.state();
        const { bytes, maxBytes } = state;
        states.set(stream, state);
        if (maxBytes > 0 && bytes > maxBytes * WARNING_SHARE) cause.met(NEARLY_FULL, { bytes, maxBytes });
        else cause.over();
      } catch (error) {
        log.debug("stream size is not known", { stream: stream.name, error: String(error) });
      }
    }
    await clock.sleep(CHECK_MS, signal).catch(() => {});
  }
}
