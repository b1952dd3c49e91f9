# Runs Cairn's CSI plugin on each Nomad client. See client/guide/use/nomad.md.

variable "data_dir" {
  description = "The data_dir of the Nomad clients"
  default     = "/opt/nomad/data"
}

variable "cairn" {
  description = "The path of the cairn binary"
  default     = "/usr/bin/cairn"
}

variable "credential" {
  description = "The path of a credential file with the role provisioner, on each client"
  default     = "/etc/cairn/csi.cairn"
}

variable "flags" {
  description = "Additional flags for `cairn csi`"
  type        = list(string)
  default     = []
}

job "cairn-csi" {
  type = "system"

  group "plugin" {
    task "plugin" {
      driver = "raw_exec"

      config {
        command = var.cairn
        # Nomad passes the socket path in CSI_ENDPOINT.
        args = concat(
          ["csi", "--controller", "--credential", var.credential, "--node", "${node.unique.name}"],
          var.flags,
        )
      }

      csi_plugin {
        id   = "cairn"
        type = "monolith"
        # Without a container, the plugin sees the host's paths.
        stage_publish_base_dir = "${var.data_dir}/client/csi/monolith/cairn"
      }
    }
  }
}
