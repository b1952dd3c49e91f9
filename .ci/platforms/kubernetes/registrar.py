"""Stands in for node-driver-registrar: tells the kubelet where the plugin listens."""

import socket
import time
from concurrent.futures import ThreadPoolExecutor

import grpc

DRIVER = "cairn.csi"
ENDPOINT = f"/var/lib/kubelet/plugins/{DRIVER}/csi.sock"

# The message PluginInfo: four short strings.
fields = enumerate(["CSIPlugin", DRIVER, ENDPOINT, "1.0.0"], 1)
info = b"".join(bytes([number << 3 | 2, len(text)]) + text.encode() for number, text in fields)
calls = {
    "GetInfo": grpc.unary_unary_rpc_method_handler(lambda *_: info),
    "NotifyRegistrationStatus": grpc.unary_unary_rpc_method_handler(lambda *_: b""),
}
# After a reboot the old socket is still there.
while socket.socket(socket.AF_UNIX).connect_ex(ENDPOINT):
    time.sleep(1)
service = grpc.method_handlers_generic_handler("pluginregistration.Registration", calls)
server = grpc.server(ThreadPoolExecutor(1), [service])
server.add_insecure_port("unix:/var/lib/kubelet/plugins_registry/cairn.sock")
server.start()
server.wait_for_termination()
