# Runs Cairn's CSI plugin on each client of Nomad. See client/guide/use/nomad.md.

variable "data_dir" {
  description = "The data_dir of Nomad's clients"
  default     = "/opt/nomad/data"
}

variable "cairn" {
  description = "The program"
  default     = "/usr/bin/cairn"
}

variable "credential" {
  description = "A credential with role provisioner, on each client"
  default     = "/etc/cairn/csi.cairn"
}

variable "flags" {
  description = "Further flags of `cairn csi`"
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
        # Nomad names the socket in CSI_ENDPOINT.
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
