/** Joins the fragments of a frame. A large one is copied as it is read, so that it is not in memory twice. */
import { LARGE_BUFFER_BYTES, makeRoomForBuffer } from "../../runtime/buffer_collector.ts";
import { concatBytes } from "../../wire/bytes.ts";

/** Each copy ends with a garbage collection, so there are only a few. */
const MAX_UNCOPIED_SHARE = 1 / 3;

export class FrameAssembler {
  /** The fragments that have not been copied yet, and their size. */
  private fragments: Uint8Array[] = [];
  private bytes = 0;
  private large: { readonly frame: Uint8Array; filled: number } | undefined;

  /** @param measureRest returns the size of this fragment and all later ones */
  add(fragment: Uint8Array, measureRest: () => number): void {
    const { bytes, large } = this;
    if (large === undefined && bytes >= LARGE_BUFFER_BYTES) {
      makeRoomForBuffer(bytes);
      this.large = { frame: new Uint8Array(bytes + measureRest()), filled: 0 };
    } else if (large !== undefined && bytes >= large.frame.length * MAX_UNCOPIED_SHARE) {
      this.copyFragments(large);
    }
    this.fragments.push(fragment);
    this.bytes += fragment.length;
  }

  /** Returns the frame, and starts the next one. */
  take(): Uint8Array {
    const { large } = this;
    if (large !== undefined) this.copyFragments(large);
    const frame = large?.frame ?? concatBytes(this.fragments);
    [this.fragments, this.bytes, this.large] = [[], 0, undefined];
    return frame;
  }

  private copyFragments(large: NonNullable<FrameAssembler["large"]>): void {
    for (const fragment of this.fragments.splice(0)) {
      large.frame.set(fragment, large.filled);
      large.filled += fragment.length;
    }
    this.bytes = 0;
    makeRoomForBuffer(large.frame.length);
  }
}
