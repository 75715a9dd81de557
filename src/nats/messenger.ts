/** Sends messages between nodes through core NATS, which stores nothing. */
import type { Socket } from "node:net";
import type { NatsConnectionImpl } from "@nats-io/transport-node";
import type { Messenger } from "../core/broker_interface.ts";
import type { NatsLink } from "./connection.ts";
import { subscribeTo } from "./transport.ts";

const NO_RESPONDERS_STATUS = 503;
const LOOPBACK = /^(localhost|127(\.\d+){3}|\[?::1\]?):\d+$/;

export function createMessenger(link: NatsLink, streamPrefix: string): Messenger {
  const { connection } = link;
  // Every user who can make requests may publish and subscribe below `_INBOX`.
  const prefix = `_INBOX.${streamPrefix}-forwarding.`;
  return {
    get isExposed() {
      const { options, protocol: { transport } } = connection as NatsConnectionImpl;
      return !LOOPBACK.test(connection.getServer()) && !options.tls && !transport.isEncrypted();
    },
    get server() {
      return connection.info?.cluster === undefined ? undefined : connection.info.server_name;
    },
    get localServer() {
      const { info, protocol: { transport } } = connection as NatsConnectionImpl;
      // The address of the node's own gateway stands for a direct connection to its broker. See gateway_bypass.ts.
      const { socket } = transport as { socket?: Socket };
      const isLocal = LOOPBACK.test(`${socket?.remoteAddress}:${socket?.remotePort}`) &&
        socket?.remotePort === info?.port;
      return isLocal ? this.server : undefined;
    },
    get maxPayload() {
      return link.maxPayload;
    },
    publish(subject, data, returnSubject) {
      if (!link.connected || connection.isClosed()) return false;
      connection.publish(prefix + subject, data, returnSubject === undefined ? {} : { reply: prefix + returnSubject });
      return true;
    },
    subscribe(pattern, listener) {
      return subscribeTo(connection, prefix + pattern, (message) => {
        const isReturned = message.headers?.code === NO_RESPONDERS_STATUS;
        listener(isReturned ? undefined : message.data, message.subject.slice(prefix.length));
      });
    },
  };
}
